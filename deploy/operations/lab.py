"""Create, update and remove the lab."""

import signal
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from rich.console import Console

from agent.config.release import SERVICE_SETTING_NAMES, Release
from agent.util.json_codec import keys_to_attributes
from deploy import CommandError
from deploy.cloud_init import find_omitted_setup_files, render_user_data
from deploy.cluster.nodes_info import build_nodes_info, read_nodes
from deploy.cluster.plan import Node
from deploy.cluster.settings import read_cluster_toml
from deploy.cluster.setup_files import SetupFiles, read_setup_files
from deploy.display.status import create_progress_display
from deploy.lab import (
    BOOTSTRAP_URL,
    LAB_CLUSTER_NAME,
    LAB_STATE_DIR,
    cloud_services,
    container,
    demo,
    disk,
    network,
    node,
    packages,
    process,
    rootfs,
)
from deploy.lab.mounts import unmount_and_remove
from deploy.lab.state import (
    LAB_SETTINGS,
    VARIANT_OPTIONS,
    Lab,
    build_lab_plan,
    get_lab_settings,
    load_running_lab,
    lock_lab,
    require_lab,
    save_endpoints,
    save_lab,
)
from deploy.lab.variants import old_release, qemu, vm_image
from deploy.lab.variants.customized_host import PROXIED
from deploy.release.edit import (
    build_agent,
    build_first_release,
    build_next_release,
    describe_release_changes,
    drop_expired_directives,
    set_agent_and_addresses,
)
from deploy.release.publish import (
    DirectorySite,
    cache_release,
    fetch_and_cache_release,
    load_cached_release,
    publish_release,
)
from deploy.release.signing import (
    ensure_generated_key,
    find_signing_key,
    format_allowed_signers,
    read_public_key,
)
from deploy.status.cluster_view import poll_cluster_views
from deploy.status.fetch import load_cluster_endpoints
from deploy.status.hints import APPLICATION_FAILURE_CODES, collect_reason_codes
from deploy.util.checkout import CHECKOUT_DIR, DEFAULT_NODES_FILE
from deploy.util.files import format_json

BOOT_TIMEOUT_SECONDS = 120.0


VM_BOOT_TIMEOUT_SECONDS = 600.0  # alone it takes about 40 s, on a busy computer longer


MAX_WAIT_SECONDS = 3600


APPLICATION_GRACE_SECONDS = 30.0
"""A node runs `setup.sh` again if it failed, and a service may need a moment to start."""


TERMINATION_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP")


LIVE_SETTINGS = (*SERVICE_SETTING_NAMES, "scheduled_events")
"""The settings that `lab up` changes while the lab is up, beside `setup`."""


console = Console(highlight=False, soft_wrap=True)


def resolve_lab_config(config: Path | None = None, **asked: Any) -> Lab:
    """The lab to bring up: as asked, else as it is up, else as the checkout has it.

    `asked`: the options of `lab up`, None or nothing for those that were not given; they go before
    the file `config`, of which a lab takes the settings that it has. Raises
    `Refusal` if another lab is up: its nodes have their disks and settings already.
    """
    existing = load_running_lab()
    given = read_cluster_toml(config) if config else {}
    given |= {name: value for name, value in asked.items() if value not in (None, ())}
    members = (
        ()
        if "nodes" in given
        else existing.plan.nodes
        if existing
        else read_nodes(DEFAULT_NODES_FILE)
    )
    settings = get_lab_settings(existing.plan) if existing else {}
    if existing and given.get("period_seconds", 0) not in (0, settings["period_seconds"]):
        del settings["look_seconds"]  # its default depends on the period
    settings |= {name: given[name] for name in ("nodes", *LAB_SETTINGS) if name in given}
    plan = build_lab_plan(members, **settings)
    kind = {name: given[name] for name in VARIANT_OPTIONS if name in given}
    if "machines" in kind:
        kind["machines"] = frozenset(kind["machines"])
    if given.keys() & {"setup", "demo"}:
        kind["setup"] = load_setup_files(given.get("setup", ()), with_demo="demo" in given)
    lab = replace(
        existing or Lab(plan), plan=plan, checkout=CHECKOUT_DIR, **keys_to_attributes(Lab, kind)
    )
    for name in lab.machines:
        lab.get_node(name)
    if existing and lab != apply_live_settings(existing, lab):
        raise CommandError(f"{existing} from {existing.checkout} is up: `lab down` first.")
    named = frozenset(given)  # the rest stays as the newest release has it
    return replace(lab, plan=replace(plan, settings=replace(plan.settings, explicit_names=named)))


def apply_live_settings(existing: Lab, lab: Lab) -> Lab:
    """The running lab, with those wishes for another one that a release can bring."""
    if existing.demo or existing.bare or existing.commit:  # `lab up` publishes none to them
        return existing
    changed = {name: getattr(lab.plan.settings, name) for name in LIVE_SETTINGS}
    settings = replace(existing.plan.settings, **changed)
    return replace(existing, plan=replace(existing.plan, settings=settings), setup=lab.setup)


def load_setup_files(setup: tuple[str, ...], *, with_demo: bool) -> SetupFiles:
    """The files that were asked for, the demonstration's or the operator's; empty for none."""
    if setup and with_demo:
        raise CommandError("--demo sets up an application of its own: use it without --setup.")
    return demo.build_setup_files() if with_demo else read_setup_files(setup)


def bring_up_lab(lab: Lab) -> None:
    """Make what is not there: root file system, network, services, nodes; wait for the nodes."""
    network.validate_addresses_unused(lab.plan)
    ensure_boot_images(lab.suite, machines=bool(lab.machines))
    if lab.packages and not packages.get_cache_path(lab.suite, lab.packages).exists():
        with show_timed_step(f"Downloading {', '.join(lab.packages)} (once)"):
            packages.ensure_downloaded(lab.suite, lab.packages)
    save_lab(lab)
    ensure_generated_key(LAB_STATE_DIR)
    with show_timed_step("Network"):
        ensure_network(lab)
        disk.ensure_shared_disk(lab)
    with show_timed_step("Metadata service, web site, load balancer"):
        documents = prepare_user_data(lab)
        options = packages.prepare_bind_options(lab.suite, lab.packages)
        cloud_services.start_services(
            lab.checkout, lab.plan, rootfs.get_cache_path(lab.suite), *options
        )
        if lab.demo:
            cloud_services.start_lab_module(
                lab.checkout, "collector", str(cloud_services.COLLECTOR_LOG)
            )
        cloud_services.wait_for_services(lab.demo)
    with show_timed_step(f"Boot of {len(lab.plan.nodes)} nodes"):
        boot_nodes(lab, documents)
    save_endpoints(lab)


def ensure_boot_images(suite: str, *, machines: bool) -> None:
    """Build what nodes of that suite boot, where it is not there."""
    if machines:
        qemu.require_vm_support()
    if not rootfs.get_cache_path(suite).exists():
        with show_timed_step(f"Building the root file system ({suite}, once)"):
            rootfs.ensure_built(suite)
    if machines and not vm_image.get_cache_path(suite).exists():
        with show_timed_step("Building what virtual machines boot (once)"):
            vm_image.ensure_built(suite)


def publish_lab_release(lab: Lab) -> Release:
    """The agent of the checkout for the lab's nodes, signed with a key that the lab has for it.

    What the operator's verbs have changed since stays: order, drained nodes, and the like.
    """
    site, key, now = (
        DirectorySite(cloud_services.LAB_SITE_DIR),
        find_signing_key("", LAB_STATE_DIR),
        time.time(),
    )
    before, signers = (
        fetch_and_cache_release(site, LAB_STATE_DIR, key),
        format_allowed_signers([read_public_key(key)]),
    )
    settings, nodes = lab.plan.settings, build_nodes_info(lab.plan)
    first = build_first_release(settings, nodes, build_agent(), signers, cluster=LAB_CLUSTER_NAME)
    wanted = set_agent_and_addresses(before.release, nodes, now) if before else first
    settings = replace(settings, explicit_names=settings.explicit_names & {*LIVE_SETTINGS, "setup"})
    wanted, files, _ = build_next_release(
        wanted, settings, lab.setup, LAB_STATE_DIR / "cluster.key"
    )
    for line in (
        describe_release_changes(drop_expired_directives(before.release, now), wanted)
        if before
        else ()
    ):
        console.print(f"{line}: one node after the other gets it")
    published = publish_release(
        site, before, wanted, key=key, now=now, code=build_agent(), files=files
    )
    cache_release(LAB_STATE_DIR, published.after)
    return published.after.release


def ensure_network(lab: Lab) -> None:
    """Make the missing parts, and stop what ran in a namespace that is gone: it starts anew."""
    plan = lab.plan
    existing = network.list_namespaces()
    if network.FABRIC_NAMESPACE not in existing:
        container.stop_all_containers()
        network.remove_network()
        existing = []
        network.create_fabric(plan)
    for each in plan.nodes:
        if network.get_namespace_name(each) not in existing:
            process.kill_cgroup(each.name)
            network.create_node_network(plan, each, is_vm=each.name in lab.machines)
            if lab.round_trip_ms:
                network.add_latency(each, lab.round_trip_ms)
            if PROXIED in lab.get_customizations(each.name):
                network.require_proxy(each)


def prepare_user_data(lab: Lab) -> dict[str, str]:
    """The first-boot document of each node, whose release is on the web site."""
    if lab.bare:
        nodes = format_json(build_nodes_info(lab.plan)).encode()
        DirectorySite(cloud_services.LAB_SITE_DIR).write("bootstrap/nodes_info.json", nodes)
        return dict.fromkeys((each.name for each in lab.plan.nodes), "#cloud-config\n{}\n")
    if lab.commit:
        return old_release.ensure_user_data(lab)
    release = publish_lab_release(lab)
    key = (LAB_STATE_DIR / "cluster.key").read_text(encoding="utf-8").strip()
    return {
        each.name: render_user_data(
            each.name,
            build_nodes_info(lab.plan),
            replace(lab.plan.settings, name=LAB_CLUSTER_NAME),
            bootstrap_url=BOOTSTRAP_URL,
            cluster_key=key,
            allowed_signers=release.allowed_signers,
            setup=lab.setup,
        )
        for each in lab.plan.nodes
    }


def boot_nodes(lab: Lab, documents: Mapping[str, str]) -> None:
    """Boot the nodes that do not run, all at the same time, and wait for them."""
    for name, content in find_omitted_setup_files(documents.values(), lab.setup).items():
        DirectorySite(cloud_services.LAB_SITE_DIR).write(name, content)
    for each in lab.plan.nodes:
        document, habits = documents[each.name], lab.get_customizations(each.name)
        if each.name in lab.machines:
            node.install_vm(each, lab.plan, vm_image.get_cache_path(lab.suite), document, habits)
        else:
            node.install_container(each, rootfs.get_cache_path(lab.suite), document, habits)
        node.power_on(each)
    wait_for_boot(lab.plan.nodes)


def wait_for_boot(nodes: Iterable[Node]) -> None:
    """Wait until the nodes have booted. If a unit failed there, this only says so."""
    began = time.monotonic()
    # Virtual machines last: while one boots, the shorter time of a container would run out.
    for each in sorted(nodes, key=lambda each: qemu.is_vm(node.get_container(each))):
        emulated = qemu.is_vm(node.get_container(each))
        seconds = VM_BOOT_TIMEOUT_SECONDS if emulated else BOOT_TIMEOUT_SECONDS
        if failed := node.wait_until_booted(each, began + seconds):
            console.print(f"{each.name} booted, but a unit failed: {failed}")


def wait_for_application(lab: Lab) -> bool:
    """Wait until all nodes have the operator's version, and say where clients reach it, if so."""
    if not lab.setup or lab.demo or lab.bare or lab.commit:
        return True
    release, since = load_cached_release(LAB_STATE_DIR), 0.0
    version = release and release.application and release.application.version
    with show_timed_step("Your application on all nodes"):
        for view in poll_cluster_views(load_cluster_endpoints(LAB_STATE_DIR), MAX_WAIT_SECONDS):
            due = [node.get_reason_fields("application_due") for node in view.nodes]
            has_failed = any(
                collect_reason_codes(reason) & APPLICATION_FAILURE_CODES for reason in due
            )
            have_it = all(node.drained or node.application == version for node in view.nodes)
            if have_it and view.verdict == "served":
                break
            since = (since or time.monotonic()) if have_it or has_failed else 0.0
            if since and time.monotonic() - since >= APPLICATION_GRACE_SECONDS:
                break
    for each in view.nodes:
        if each.application_due:
            console.print(f"{each.node}: {each.application_due}.", markup=False)
    console.print(view.summary, markup=False)
    ports = [port.number for port in lab.plan.ports if port.protocol == "Tcp"]
    sites = ", ".join(
        f"{cloud_services.get_load_balancer_ip(lab.plan)}:{number}" for number in ports
    )
    if view.verdict == "served":
        console.print(f"Clients reach your application at {sites}.")
    return have_it and view.verdict == "served"


def set_node_power(name: str, *, is_on: bool) -> None:
    """Cut a node's power, or give it back and wait until it has booted."""
    with lock_running_lab() as lab:
        if is_on:
            node.power_on(lab.get_node(name))
            wait_for_boot([lab.get_node(name)])
        else:
            node.power_off(lab.get_node(name))


def tear_down_lab() -> None:
    """Remove everything of a lab, whole or not; what is not there is no error."""
    container.stop_all_containers()
    network.remove_network()
    unmount_and_remove(LAB_STATE_DIR)
    if LAB_STATE_DIR.parent.exists():
        LAB_STATE_DIR.parent.rmdir()


@contextmanager
def lock_running_lab() -> Iterator[Lab]:
    """The lab that is up, while no other command changes it."""
    with lock_lab():
        yield require_lab()


@contextmanager
def show_timed_step(what: str) -> Iterator[None]:
    """Show what is going on, with a clock, and how long it took in the end."""
    began = time.monotonic()
    with create_progress_display(console) as progress:
        progress.add_task(what, total=None)
        yield
    console.print(f"{what}: {time.monotonic() - began:.1f} s")


@contextmanager
def handle_termination_signals(handler: Any) -> Iterator[None]:
    """What Ctrl-C, `kill` and a closed terminal do meanwhile. What was ignored stays so."""
    known = [getattr(signal, name) for name in TERMINATION_SIGNALS if hasattr(signal, name)]
    heard = [number for number in known if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, handler) for number in heard}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)
