"""The verbs of `python -m deploy lab`."""

import os
import signal
import sys
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from typing import Any

import click

from deploy import CommandError
from deploy.cli.options import parse_path, setting_options
from deploy.lab import (
    LAB_CACHE_DIR,
    LAB_STATE_DIR,
    cloud_services,
    disk,
    events,
    network,
    node,
    rootfs,
)
from deploy.lab.state import (
    LAB_SETTINGS,
    load_running_lab,
    lock_lab,
    require_lab,
)
from deploy.lab.variants import qemu
from deploy.operations.lab import (
    MAX_WAIT_SECONDS,
    bring_up_lab,
    console,
    handle_termination_signals,
    lock_running_lab,
    resolve_lab_config,
    set_node_power,
    tear_down_lab,
    wait_for_application,
)
from deploy.util.environment import get_program_command

AGENT_LOG_PATH = "/var/log/bootstrap/logfile.log"


@click.group("lab")
def lab_command() -> None:
    """Run a whole cluster on this machine, with nodes that boot."""
    if sys.platform != "linux":
        raise CommandError(
            "the lab needs Linux, for its network and nodes: Debian 12, Ubuntu 22.04 or newer."
        )
    os.umask(0o022)  # users inside the nodes read these files
    # The PATH of `su` lacks the folders with programs for root.
    os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin:/sbin"


@lab_command.command("up")
@click.option(
    "--vm", "machines", metavar="NODE", multiple=True, help="A virtual machine; again for more."
)
@click.option(
    "--demo",
    is_flag=True,
    default=None,
    help="A service that writes ten times a second to this machine: `watch` shows whose arrive.",
)
@click.option(
    "--suite",
    type=click.Choice(rootfs.list_supported_suites()),
    help="Which Debian the nodes boot  [this machine's system].",
)
@click.option(
    "--commit",
    help="Nodes and web site as that commit of this repository makes them, to be upgraded.",
)
@click.option(
    "--lived-in",
    is_flag=True,
    default=None,
    help="Nodes as companies have their servers: with a local time zone, hardened, and more.",
)
@click.option(
    "--package",
    "packages",
    metavar="NAME",
    multiple=True,
    help="One that nodes can install by apt-get, with all that it needs; again for more.",
)
@click.option(
    "--bare",
    is_flag=True,
    default=None,
    help="Machines that run, and are no nodes yet: `join` makes a cluster of them.",
)
@click.option(
    "--round-trip-ms",
    type=click.IntRange(1, 2000),
    help="From one node to another and back, as if each were in a region of its own.",
)
@click.option(
    "--config", type=parse_path, help="File of settings; the lab takes those that it has."
)
@setting_options("nodes", "setup", *LAB_SETTINGS)
def up_command(**asked: Any) -> None:
    """Make this machine the cloud, or repair the lab that is up.

    Ends when every node has booted, and has your application: with exit code 1 if that has failed,
    or clients don't reach it. Run again it starts what is missing and powers on every node, also
    one that `lab off` put off; cuts and hangs stay until `lab heal` and `lab thaw`.
    """
    began = time.monotonic()
    with (
        lock_lab(),
        handle_termination_signals(signal.default_int_handler),
        ExitStack() as unless_it_succeeds,
    ):
        lab = resolve_lab_config(**asked)
        if load_running_lab() is None:
            tear_down_lab()  # what a crashed `lab up` left
            unless_it_succeeds.callback(tear_down_lab)
        bring_up_lab(lab)
        unless_it_succeeds.pop_all()
    console.print(f"Up after {time.monotonic() - began:.1f} s: {lab}.")
    for port in lab.plan.ports:
        if port.protocol == "Udp":
            console.print(f"UDP port {port.number} is not forwarded in the lab, only on Azure.")
    for each in lab.plan.nodes if lab.lived_in else ():
        console.print(f"{each.name}: {', '.join(lab.get_customizations(each.name))}.")
    if lab.plan.settings.disk_gib:
        console.print(disk.describe_shared_disk(lab))
    has_application = wait_for_application(lab)
    console.print("Try:")
    if (url := cloud_services.build_endpoints(lab.plan)["load_balancer"]).startswith("http:"):
        inside = f"{get_program_command()} lab shell {lab.plan.nodes[-1].name} "
        console.print(f"  {inside * (lab.plan.settings.frontend == 'internal')}curl -i {url}/")
    for verb in ("status", "watch", "lab off node1", "lab down"):
        console.print(f"  {get_program_command()} {verb}")
    click.get_current_context().exit(0 if has_application else 1)


@lab_command.command("down")
def down_command() -> None:
    """Remove the lab: its nodes, networks and files."""
    with lock_lab():
        what = "The lab is down" if LAB_STATE_DIR.exists() else "No lab was up"
        tear_down_lab()
    console.print(
        f"{what}; the root file systems in {LAB_CACHE_DIR} stay, so that the next `up` is fast."
    )


@lab_command.command("off")
@click.argument("name", metavar="NODE")
def off_command(name: str) -> None:
    """Cut the node's power: every process dies at once."""
    set_node_power(name, is_on=False)
    console.print(f"{name} is off.")


@lab_command.command("on")
@click.argument("name", metavar="NODE")
def on_command(name: str) -> None:
    """Power the node on again, and wait until it has booted."""
    set_node_power(name, is_on=True)
    console.print(f"{name} has booted.")


@lab_command.command("cut")
@click.argument("sender", metavar="A")
@click.argument("receiver", metavar="B")
@click.option("--one-way", is_flag=True, help="Only what A begins; B still reaches A.")
def cut_command(sender: str, receiver: str, one_way: bool) -> None:
    """Drop every packet between the nodes A and B.

    One way it is as if a security group of B refused A: what A begins towards B is dropped, on
    connections that stand already too; what B begins is answered.
    """
    with lock_running_lab() as lab:
        network.cut_link(lab.get_node(sender), lab.get_node(receiver), one_way=one_way)
    what = "gets no answer from" if one_way else "is cut off from"
    console.print(f"{sender} {what} {receiver}.")


@lab_command.command("heal")
def heal_command() -> None:
    """Undo all cuts."""
    with lock_running_lab():
        network.heal_links()
    console.print("All nodes reach each other again.")


@lab_command.command("hang")
@click.argument("name", metavar="NODE")
def hang_command(name: str) -> None:
    """Stop the node's agent like a hung process.

    Its Apache and the keeper of its lease go on.
    """
    with lock_running_lab() as lab:
        node.hang_agent(lab.get_node(name))
    console.print(f"The agent of {name} hangs.")


@lab_command.command("freeze")
@click.argument("name", metavar="NODE")
def freeze_command(name: str) -> None:
    """Stop every process of the node where it stands."""
    with lock_running_lab() as lab:
        node.freeze(lab.get_node(name))
    console.print(f"{name} stands still.")


@lab_command.command("thaw")
@click.argument("name", metavar="NODE")
def thaw_command(name: str) -> None:
    """Undo `freeze` and `hang`: what was stopped goes on."""
    with lock_running_lab() as lab:
        node.thaw(lab.get_node(name))
    console.print(f"{name} goes on.")


@lab_command.command("announce")
@click.argument("name", metavar="NODE")
@click.argument("kind", type=click.Choice(list(events.NOTICE_SECONDS)))
@click.option(
    "--not-before",
    "notice_seconds",
    metavar="SECONDS",
    type=float,
    help="From now; 0: it has begun  [as Azure, which gives 30 s to 15 min].",
)
def announce_command(name: str, kind: str, notice_seconds: float | None) -> None:
    """Announce what Azure would do to the node: a scheduled event.

    It begins when the node has approved it, or at its time. Only told: `freeze`, `off` and `on` do
    it.
    """
    usual_seconds = events.NOTICE_SECONDS[kind]
    with lock_running_lab() as lab:
        seconds = usual_seconds if notice_seconds is None else notice_seconds
        event = events.announce_event(events.EVENTS_FILE, lab.get_node(name).name, kind, seconds)
    console.print(f"{name}: {kind} within {seconds:g} s, as event {event['EventId']}.")


@lab_command.command("withdraw")
@click.argument("name", metavar="NODE")
def withdraw_command(name: str) -> None:
    """End the node's scheduled events, as Azure does after them."""
    with lock_running_lab() as lab:
        count = events.withdraw_events(events.EVENTS_FILE, lab.get_node(name).name)
    console.print(f"{name}: {count} scheduled events are over.")


@lab_command.command("pause")
@click.argument("name", metavar="NODE")
@click.argument("seconds", metavar="SECONDS", type=click.FloatRange(0, MAX_WAIT_SECONDS))
@click.option(
    "--step-clock-after",
    metavar="SECONDS",
    type=click.FloatRange(0, MAX_WAIT_SECONDS),
    help="Set its wall clock right so long after it goes on; 0: at once [default: never].",
)
def pause_command(name: str, seconds: float, step_clock_after: float | None) -> None:
    """Let a virtual machine and its clocks stand still for SECONDS."""
    with lock_running_lab() as lab, handle_termination_signals(signal.default_int_handler):
        box = node.get_container(lab.get_node(name))
        began, ended = qemu.pause_vm(box, seconds, step_clock_after)
    moments = [datetime.fromtimestamp(moment, timezone.utc) for moment in (began, ended)]
    first, last = (moment.isoformat(timespec="milliseconds") for moment in moments)
    console.print(f"{name} stood still from {first} to {last}.")


@lab_command.command("shell", context_settings={"allow_interspersed_args": False})
@click.argument("name", metavar="NODE")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def shell_command(name: str, command: tuple[str, ...]) -> None:
    """Run COMMAND on the node as root, or open a shell.

    Its exit code is passed on.

    One word is a line for a shell there, as with ssh: 'systemctl status loader | head -n 3'.
    Several are a program and its arguments, which it gets as they are: sh -c 'exit 7'.
    """
    words = command[1:] if command[:1] == ("--",) else command
    if len(words) == 1:
        words = ("bash", "-c", *words)
    line = node.build_exec_command(require_lab().get_node(name), words or ("bash", "--login"))
    os.execvp(line[0], line)  # noqa: S606 - there is no shell to fool


@lab_command.command("logs")
@click.argument("name", metavar="NODE")
@click.option("-f", "--follow", is_flag=True, help="Go on as the log grows.")
def logs_command(name: str, follow: bool) -> None:
    """Print the log of the node's agent."""
    of = require_lab().get_node(name)
    tail = ["tail", "--lines=+1", *(["--follow=name", "--retry"] if follow else [])]
    if qemu.is_vm(node.get_container(of)):  # this computer can't read its disk
        line = node.build_exec_command(of, [*tail, AGENT_LOG_PATH])
    elif (log := node.get_container(of).root / AGENT_LOG_PATH.lstrip("/")).exists():
        line = [*tail, str(log)]
    else:
        raise CommandError(f"{name} has no log yet: its agent did not run so far.")
    os.execvp(line[0], line)  # noqa: S606
