"""The `lab` subcommands, which run a whole cluster on the local host and inject faults."""

import os
import signal
import sys
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from typing import Any

import click

from deploy import CommandError
from deploy.cli.options import PATH_TYPE, setting_options
from deploy.cluster.ports import format_number_ranges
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
    Lab,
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
    """Run a whole test cluster on this machine."""
    if sys.platform != "linux":
        raise CommandError(
            "the lab needs Linux, for its network and nodes: Debian 12, Ubuntu 22.04 or newer."
        )
    os.umask(0o022)  # Unprivileged users in the nodes must be able to read the lab's files.
    # After a plain `su`, PATH lacks the sbin directories.
    os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin:/sbin"


@lab_command.command("up")
@click.option(
    "--vm",
    "machines",
    metavar="NODE",
    multiple=True,
    help="Run NODE as a virtual machine instead of a container. Repeatable.",
)
@click.option(
    "--demo",
    is_flag=True,
    default=None,
    help="Run a demo service that writes ten times a second; `watch` shows which node writes.",
)
@click.option(
    "--suite",
    type=click.Choice(rootfs.list_supported_suites()),
    help="Distribution release that the nodes boot [default: the same as this machine].",
)
@click.option(
    "--commit",
    help="Install the nodes and the web site from this Git commit, to test an upgrade.",
)
@click.option(
    "--lived-in",
    is_flag=True,
    default=None,
    help="Customize the nodes like company servers: local time zones, hardening and more.",
)
@click.option(
    "--package",
    "packages",
    metavar="NAME",
    multiple=True,
    help="Make a package and its dependencies available to apt-get on the nodes. Repeatable.",
)
@click.option(
    "--bare",
    is_flag=True,
    default=None,
    help="Boot machines without the agent, so that `join` can make a cluster of them.",
)
@click.option(
    "--round-trip-ms",
    type=click.IntRange(1, 2000),
    help="Add this round-trip time between nodes, as if they were in different regions.",
)
@click.option(
    "--config",
    type=PATH_TYPE,
    help="Settings file. Settings that do not apply to a lab are ignored.",
)
@setting_options("nodes", "setup", "secrets", *LAB_SETTINGS)
def up_command(**options: Any) -> None:
    """Start the lab, or repair the running one.

    Waits until every node has booted and installed your application. Exits with code 1 if the
    application fails or clients cannot reach it.

    Running it again starts anything that is missing and powers on every node, even after `lab off`.
    Cut links and hung agents remain until `lab heal` and `lab thaw`.
    """
    started_at = time.monotonic()
    with (
        lock_lab(),
        handle_termination_signals(signal.default_int_handler),
        ExitStack() as cleanup_on_failure,
    ):
        lab = resolve_lab_config(**options)
        if load_running_lab() is None:
            tear_down_lab()  # A crashed `lab up` may have left parts behind.
            cleanup_on_failure.callback(tear_down_lab)
        bring_up_lab(lab)
        cleanup_on_failure.pop_all()
    console.print(f"Up after {time.monotonic() - started_at:.1f} s: {lab}.")
    _print_lab_notes(lab)
    if not wait_for_application(lab):
        click.get_current_context().exit(1)
    _print_suggested_commands(lab)


def _print_lab_notes(lab: Lab) -> None:
    """Print the lab's limitations compared with Azure, and any customizations of its nodes."""
    udp_numbers = [port.number for port in lab.plan.ports if port.protocol == "Udp"]
    for ports in format_number_ranges(udp_numbers):
        console.print(f"UDP port {ports} is not forwarded in the lab, only on Azure.")
    if lab.lived_in:
        for member in lab.plan.nodes:
            console.print(f"{member.name}: {', '.join(lab.get_customizations(member.name))}.")
    if lab.plan.settings.disk_gib:
        console.print(disk.describe_shared_disk(lab))


def _print_suggested_commands(lab: Lab) -> None:
    """Print a few commands to try on a lab that has just started."""
    console.print("Try:")
    program = get_program_command()
    url = cloud_services.build_endpoints(lab.plan)["load_balancer"]
    if url.startswith("http:"):
        curl = f"curl -i {url}/"
        if lab.plan.settings.frontend == "internal":
            # An internal load balancer is reachable only from the nodes' network.
            curl = f"{program} lab shell {lab.plan.nodes[-1].name} {curl}"
        console.print(f"  {curl}")
    for command in ("status", "watch", "lab off node1", "lab down"):
        console.print(f"  {program} {command}")


@lab_command.command("down")
def down_command() -> None:
    """Remove the lab's nodes, networks and files."""
    with lock_lab():
        outcome = "The lab is down" if LAB_STATE_DIR.exists() else "No lab was up"
        tear_down_lab()
    console.print(
        f"{outcome}; the root file systems in {LAB_CACHE_DIR} stay, so that the next `up` is fast."
    )


@lab_command.command("off")
@click.argument("name", metavar="NODE")
def off_command(name: str) -> None:
    """Cut a node's power, killing all its processes at once."""
    set_node_power(name, is_on=False)
    console.print(f"{name} is off.")


@lab_command.command("on")
@click.argument("name", metavar="NODE")
def on_command(name: str) -> None:
    """Power a node on and wait until it has booted."""
    set_node_power(name, is_on=True)
    console.print(f"{name} has booted.")


@lab_command.command("cut")
@click.argument("sender", metavar="A")
@click.argument("receiver", metavar="B")
@click.option(
    "--one-way", is_flag=True, help="Block only connections from A to B; B still reaches A."
)
def cut_command(sender: str, receiver: str, one_way: bool) -> None:
    """Drop all packets between nodes A and B.

    With --one-way, B behaves as if its security group denied A. Connections opened by A are
    blocked, including established ones. Connections opened by B keep working.
    """
    with lock_running_lab() as lab:
        network.cut_link(lab.get_node(sender), lab.get_node(receiver), one_way=one_way)
    outcome = "gets no answer from" if one_way else "is cut off from"
    console.print(f"{sender} {outcome} {receiver}.")


@lab_command.command("heal")
def heal_command() -> None:
    """Restore all links that `lab cut` has cut."""
    with lock_running_lab():
        network.heal_links()
    console.print("All nodes reach each other again.")


@lab_command.command("hang")
@click.argument("name", metavar="NODE")
def hang_command(name: str) -> None:
    """Make a node's agent hang.

    Apache keeps running. So does the keeper, the process that demotes the node when its lease
    expires.
    """
    with lock_running_lab() as lab:
        node.hang_agent(lab.get_node(name))
    console.print(f"The agent of {name} hangs.")


@lab_command.command("freeze")
@click.argument("name", metavar="NODE")
def freeze_command(name: str) -> None:
    """Suspend all processes of a node."""
    with lock_running_lab() as lab:
        node.freeze(lab.get_node(name))
    console.print(f"{name} stands still.")


@lab_command.command("thaw")
@click.argument("name", metavar="NODE")
def thaw_command(name: str) -> None:
    """Resume a node after `lab freeze` or `lab hang`."""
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
    help="Time until the event; 0 means it has started [default: as on Azure, 30 s to 15 min].",
)
def announce_command(name: str, kind: str, notice_seconds: float | None) -> None:
    """Announce an Azure scheduled event to a node.

    The event starts when the node approves it or the notice period ends. It is only announced: use
    `lab freeze`, `lab off` and `lab on` to carry it out.
    """
    default_seconds = events.NOTICE_SECONDS[kind]
    with lock_running_lab() as lab:
        seconds = default_seconds if notice_seconds is None else notice_seconds
        event = events.announce_event(events.EVENTS_FILE, lab.get_node(name).name, kind, seconds)
    console.print(f"{name}: {kind} within {seconds:g} s, as event {event['EventId']}.")


@lab_command.command("withdraw")
@click.argument("name", metavar="NODE")
def withdraw_command(name: str) -> None:
    """Remove a node's scheduled events, as if they were over."""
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
    help="Correct the VM's wall clock this long after it resumes [default: never].",
)
def pause_command(name: str, seconds: float, step_clock_after: float | None) -> None:
    """Pause a virtual machine, including its clocks, for SECONDS."""
    with lock_running_lab() as lab, handle_termination_signals(signal.default_int_handler):
        guest = node.get_container(lab.get_node(name))
        paused_at, resumed_at = qemu.pause_vm(guest, seconds, step_clock_after)
    console.print(f"{name} stood still from {_format_utc(paused_at)} to {_format_utc(resumed_at)}.")


def _format_utc(timestamp: float) -> str:
    return datetime.fromtimestamp(timestamp, timezone.utc).isoformat(timespec="milliseconds")


@lab_command.command("shell", context_settings={"allow_interspersed_args": False})
@click.argument("name", metavar="NODE")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def shell_command(name: str, command: tuple[str, ...]) -> None:
    """Run COMMAND as root on a node, or open a shell there.

    Exits with the command's exit code.

    A single argument is run by a shell, as with ssh: 'systemctl status loader | head -n 3'. Several
    arguments are passed unchanged as a program and its arguments: sh -c 'exit 7'.
    """
    if command[:1] == ("--",):
        command = command[1:]
    if not command:
        command = ("bash", "--login")
    elif len(command) == 1:
        command = ("bash", "-c", command[0])
    argv = node.build_exec_command(require_lab().get_node(name), command)
    os.execvp(argv[0], argv)  # noqa: S606 - No shell on the host interprets the arguments.


@lab_command.command("logs")
@click.argument("name", metavar="NODE")
@click.option("-f", "--follow", is_flag=True, help="Keep printing lines as they are logged.")
def logs_command(name: str, follow: bool) -> None:
    """Print the log of a node's agent."""
    member = require_lab().get_node(name)
    guest = node.get_container(member)
    host_log_path = guest.root / AGENT_LOG_PATH.lstrip("/")
    tail = ["tail", "--lines=+1"]
    if follow:
        tail += ["--follow=name", "--retry"]
    if qemu.is_vm(guest):
        # The host cannot read a VM's disk, so `tail` runs inside the VM.
        argv = node.build_exec_command(member, [*tail, AGENT_LOG_PATH])
    elif host_log_path.exists():
        argv = [*tail, str(host_log_path)]
    else:
        raise CommandError(f"{name} has no log yet: its agent did not run so far.")
    os.execvp(argv[0], argv)  # noqa: S606
