"""Create, update and remove the lab, which is a whole cluster running on the local host."""

import signal
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from agent.config.release import Release
from agent.config.settings import Delivery, list_shared_settings
from agent.util.json_codec import keys_to_attributes
from deploy import CommandError
from deploy.cloud_init import render_user_data
from deploy.cluster.file_record import list_deleted_settings
from deploy.cluster.nodes_info import build_nodes_info, read_nodes
from deploy.cluster.omitted_settings import refuse_omitted_settings
from deploy.cluster.plan import Node, Plan
from deploy.cluster.ports import format_number_ranges
from deploy.cluster.service import Service
from deploy.cluster.service_warnings import review_service
from deploy.cluster.settings import (
    SERVICE_CLUSTER_PORT,
    Settings,
    list_settings,
    read_settings_file,
    validate_given_settings,
)
from deploy.cluster.setup_files import SetupFiles
from deploy.display.console import create_plain_console
from deploy.display.status import create_progress_display
from deploy.lab import (
    BOOTSTRAP_URL,
    LAB_CLUSTER_NAME,
    LAB_STATE_DIR,
    cloud_services,
    container,
    demo,
    lab_disk,
    network,
    node,
    package_cache,
    process,
    rootfs,
    shutdown,
)
from deploy.lab.lab_mounts import mount_lab_memory, unmount_and_remove
from deploy.lab.lab_record import (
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
from deploy.operations.change.apply_release import (
    ClusterSession,
    is_request_complete,
    wait_until_applied,
)
from deploy.operations.change.rollout_progress import get_version
from deploy.operations.lab.differences import (
    choose_suite,
    describe_lab_differences,
    omit_patch_window,
)
from deploy.operations.lab.memory_limit import validate_lab_has_room
from deploy.operations.lab.rollout import LabMonitor
from deploy.publishing import ReleaseChange, ReleaseReview, review_agent, review_and_publish
from deploy.release.backup_job import add_backup_job
from deploy.release.edit import (
    build_agent,
    build_first_release,
    build_next_release,
    set_agent_and_addresses,
)
from deploy.release.published_secrets import review_secrets
from deploy.release.signing import (
    ensure_generated_key,
    find_signing_key,
    format_allowed_signers,
    read_public_key,
)
from deploy.release.site_releases import (
    DirectorySite,
    fetch_and_cache_release,
    load_cached_release,
    read_unverified_release,
)
from deploy.release.version_changes import LocalVersion
from deploy.release.version_content import build_version_files
from deploy.status.judging.running_cluster import RunningCluster
from deploy.util.checkout import CHECKOUT_DIR, DEFAULT_NODES_FILE
from deploy.util.files import format_json
from deploy.util.missing_programs import require_program

BOOT_TIMEOUT_SECONDS = 120.0
VM_BOOT_TIMEOUT_SECONDS = 600.0  # A VM boots in about 40 s on an idle host.

NETWORK_STEP = "Creating the network"
SERVICES_STEP = "Starting the load balancer, release web site and metadata service"

TERMINATION_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP")

LIVE_SETTINGS = tuple(
    name
    for name in list_shared_settings(Delivery.AT_ONCE, Delivery.ROLLOUT)
    if name != "peer_address"
)
"""The settings, besides `setup`, that `lab up` can change in a running lab.

The lab's firewall rules depend on `peer_address`, and are created only once.
"""

UNSAVED_SETTINGS = ("image", "notify", "patch_window", "secrets", "service", "witness_size")
"""The settings that `lab up` reads, but does not save in the lab's settings.json."""

console = create_plain_console()


def resolve_lab_config(config: Path | None = None, **options: Any) -> Lab:
    """Return the lab configuration that `lab up` should apply.

    The command-line `options` take precedence over the file `config`, then the running lab, then
    the checkout's defaults. An option that is None or an empty tuple was not given. Raises
    `CommandError` if a lab is running and the change would require reinstalling its nodes.
    """
    existing = load_running_lab()
    release = load_cached_release(LAB_STATE_DIR) if existing else None
    given, origin = read_given_settings(config, options, is_new_lab=not existing)
    deleted = list_deleted_settings(release.file_settings if release else (), Settings(**origin))
    plan = _resolve_plan(given, existing, deleted)

    overrides = {name: given[name] for name in VARIANT_OPTIONS if name in given}
    if "image" in given and not existing:
        overrides.setdefault("suite", choose_suite(given["image"]))
    if "machines" in overrides:
        overrides["machines"] = frozenset(overrides["machines"])
    unsaved = {name: given[name] for name in UNSAVED_SETTINGS if name in given}
    # A setting that the file has never had keeps its value from the latest release.
    settings = replace(plan.settings, **origin, **unsaved)
    validate_given_settings(settings, unsaved.keys() - {"service"}, config)
    secrets = settings.secrets
    if "setup" in given or "demo" in given or secrets:
        application = replace(settings, setup=given.get("setup", ()))
        overrides["setup"] = load_setup_files(application, with_demo="demo" in given)
        running = RunningCluster(None, release, LAB_STATE_DIR if existing else None)
        for message in review_secrets(application, release, LAB_STATE_DIR / "cluster.key", running):
            console.print(message)
    elif config and release and release.application:
        refuse_omitted_settings(settings, {}, has_service=True)
    base = existing or Lab(plan)
    lab = replace(base, plan=plan, checkout=CHECKOUT_DIR, **keys_to_attributes(Lab, overrides))

    validate_lab_options(lab, settings)
    if not existing:
        require_programs_for_new_lab(lab, settings)
    if existing and lab != apply_live_settings(existing, lab):
        raise CommandError(
            f"A lab with different settings is already running ({existing}; started from"
            f" {existing.checkout}). Run `lab down` first."
        )
    for message in describe_lab_differences(settings, lab.suite):
        console.print(message)
    for message in review_service(settings.service, [cloud_services.get_load_balancer_ip(plan)]):
        console.print(message)
    return replace(lab, plan=replace(plan, settings=settings))


def read_given_settings(
    config: Path | None, options: Mapping[str, Any], *, is_new_lab: bool
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the values of the file and the options, and the `Settings` fields of their origin."""
    in_file = read_settings_file(config) if config else {}
    given = in_file | {name: value for name, value in options.items() if value not in (None, ())}
    file_names = frozenset(name for name, value in in_file.items() if given[name] == value)
    origin = {"explicit_names": frozenset(given), "file": config, "file_names": file_names}
    if is_new_lab and (in_file.get("setup") or in_file.get("service")):
        given.setdefault("cluster_port", SERVICE_CLUSTER_PORT)
    return given, origin


def validate_lab_options(lab: Lab, settings: Settings) -> None:
    """Raise `CommandError` if an option of `lab up` does not fit the cluster's settings."""
    if settings.secrets and lab.commit:
        raise CommandError(
            "The `secrets` setting cannot be combined with --commit, because the agent of an older"
            " commit may not support secrets. Start the lab without secrets, run `publish` to"
            " update the agent, and then add the secrets with `publish`."
        )
    if settings.service and (lab.commit or lab.bare):
        raise settings.service.config.make_error(
            "[service] cannot be combined with --commit or --bare, because those nodes lack the"
            " current agent. Start the lab without --config, and use `publish` later.",
            "service",
        )
    # The operator has named these nodes to be VMs. `get_node` rejects a name that does not exist.
    for name in lab.machines:
        lab.get_node(name)


def require_programs_for_new_lab(lab: Lab, settings: Settings) -> None:
    """Raise `CommandError` if a program is missing that only some labs need."""
    if lab.bare:
        return
    if lab.commit:
        require_program("git")
    elif lab.setup or settings.notify:
        require_program("openssl")


def _resolve_plan(given: Mapping[str, Any], existing: Lab | None, deleted: set[str]) -> Plan:
    """Return the running lab's plan with the `given` settings, and without the `deleted` ones."""
    nodes: tuple[Node, ...]
    if "nodes" in given:
        nodes = ()  # The plan creates the requested number of new nodes.
    elif existing:
        nodes = existing.plan.nodes
    else:
        nodes = read_nodes(DEFAULT_NODES_FILE)
    settings = {}
    if existing:
        settings = get_lab_settings(existing.plan)
        old_period = settings["period_seconds"]
        settings = {name: value for name, value in settings.items() if name not in deleted}
        if (settings | dict(given)).get("period_seconds", Settings.period_seconds) != old_period:
            settings.pop("look_seconds", None)  # Its default depends on the period.
    settings |= {name: given[name] for name in ("nodes", *LAB_SETTINGS) if name in given}
    return build_lab_plan(nodes, **settings)


def apply_live_settings(existing: Lab, requested: Lab) -> Lab:
    """Return `existing` with those settings from `requested` that can change while it runs."""
    if existing.demo or existing.bare or existing.commit:
        return existing  # `lab up` publishes no changed settings to these kinds of lab.
    changed = {name: getattr(requested.plan.settings, name) for name in LIVE_SETTINGS}
    settings = replace(existing.plan.settings, **changed)
    return replace(existing, plan=replace(existing.plan, settings=settings), setup=requested.setup)


def load_setup_files(settings: Settings, *, with_demo: bool) -> SetupFiles:
    """Return the files to install: the demo's, or those that the settings name."""
    if (settings.has_service or settings.secrets) and with_demo:
        raise CommandError(
            "--demo installs its own service, so it cannot be combined with --setup or"
            " --secrets, or with [service]."
        )
    if with_demo:
        return demo.build_setup_files()
    return build_version_files(settings, console.print)


def provide_packages(lab: Lab, names: Sequence[str]) -> None:
    """Download packages unless they are cached, and offer them to the lab's nodes."""
    if names and not package_cache.get_cache_path(lab.suite, names).exists():
        with show_timed_step(f"Downloading {', '.join(names)} (first run only)"):
            package_cache.ensure_downloaded(lab.suite, names)
    package_cache.add_to_repository(lab.suite, names)
    for member in lab.plan.nodes:
        guest = node.get_container(member)
        if member.name not in lab.machines and guest.is_running:
            package_cache.configure_apt(guest.root)


def provide_service_packages(lab: Lab, service: Service) -> None:
    """Offer the packages of a `[service]` table to the lab's nodes, or raise `CommandError`."""
    try:
        provide_packages(lab, add_backup_job(service).packages)
    except CommandError as error:
        raise service.config.make_error(str(error), "packages") from error


def bring_up_lab(lab: Lab) -> None:
    """Create any missing images, network, services and nodes of the lab, and wait for the boot."""
    if not (lab.bare or lab.commit):  # `lab up` publishes no agent to these.
        site = DirectorySite(cloud_services.LAB_SITE_DIR)
        review_agent(RunningCluster(site, read_unverified_release(site), LAB_STATE_DIR))
    network.validate_addresses_unused(lab.plan)
    ensure_boot_images(lab.suite, machines=bool(lab.machines))
    mount_lab_memory()
    shutdown.start_shutdown_unit()
    if "setup" in lab.plan.settings.explicit_names:
        validate_lab_has_room(lab.setup, len(lab.plan.nodes))
    if lab.packages:
        provide_packages(lab, lab.packages)
    if lab.plan.settings.service:
        provide_service_packages(lab, lab.plan.settings.service)
    save_lab(lab)
    ensure_generated_key(LAB_STATE_DIR)
    with show_timed_step(NETWORK_STEP):
        ensure_network(lab)
        lab_disk.ensure_shared_disk(lab)
    with show_timed_step(SERVICES_STEP):
        user_data_by_node = prepare_user_data(lab)
        cloud_services.start_services(
            lab.checkout,
            lab.plan,
            rootfs.get_cache_path(lab.suite),
            package_cache.CACHE_BIND_OPTION,
        )
        if lab.demo:
            cloud_services.start_lab_module(
                lab.checkout, "collector", str(cloud_services.COLLECTOR_LOG)
            )
        cloud_services.wait_for_services(lab.demo)
    with show_timed_step(describe_boot_step(find_stopped_nodes(lab))):
        boot_nodes(lab, user_data_by_node)
    save_endpoints(lab)


def ensure_boot_images(suite: str, *, machines: bool) -> None:
    """Build the suite's root file system, and the VM image if `machines` is set, unless cached."""
    if machines:
        qemu.require_vm_support()
    if not rootfs.get_cache_path(suite).exists():
        with show_timed_step(f"Building the {suite} node image (first run only)"):
            rootfs.ensure_built(suite)
    if machines and not vm_image.get_cache_path(suite).exists():
        with show_timed_step("Building the VM boot image (first run only)"):
            vm_image.ensure_built(suite)


def publish_lab_release(lab: Lab) -> Release:
    """Publish the checkout's agent and the lab's settings as a signed release, and return it.

    The lab has its own signing key. Changes made by other commands, such as the node order and
    drained nodes, are carried over from the previous release.
    """
    site = DirectorySite(cloud_services.LAB_SITE_DIR)
    key = find_signing_key("", LAB_STATE_DIR)
    now = time.time()
    previous = fetch_and_cache_release(site, LAB_STATE_DIR, key)
    signers = format_allowed_signers([read_public_key(key)])
    settings = omit_patch_window(lab.plan.settings)
    nodes = build_nodes_info(lab.plan)

    release = build_first_release(settings, nodes, build_agent(), signers, cluster=LAB_CLUSTER_NAME)
    if previous:
        release = set_agent_and_addresses(previous.release, nodes, now)
    names = settings.explicit_names & {*LIVE_SETTINGS, "notify", "secrets", "setup"}
    settings = replace(settings, explicit_names=names)
    running = RunningCluster(site, previous.release, LAB_STATE_DIR) if previous else None
    draft = build_next_release(release, settings, lab.setup, LAB_STATE_DIR / "cluster.key", running)
    files = draft.encrypt_files(LAB_STATE_DIR / "cluster.key")
    version = LocalVersion(draft.setup, settings.service)
    change = ReleaseChange(
        site,
        previous,
        draft.release,
        LAB_STATE_DIR,
        has_agent=True,
        files=files,
        version=version,
    )
    announce = print_lab_changes if previous else lambda _review: None
    return review_and_publish(change, key=key, now=now, announce=announce).after.release


def print_lab_changes(review: ReleaseReview) -> None:
    """Print what a release changes in the running lab, and how each change reaches the nodes."""
    for name, change in review.changes.items():
        if name in list_settings(Delivery.AT_ONCE):
            console.print(f"Changing a setting on all nodes at once: {change}")
        else:
            console.print(f"Rolling out a change to one node at a time: {change}")
    notes = (review.deploy_way, *review.threats_to_stop, *review.warnings)
    for line in filter(None, (*review.application.lines, *notes)):
        console.print(line)


def ensure_network(lab: Lab) -> None:
    """Create the missing parts of the lab's network.

    Processes whose network namespace has disappeared are killed, so that they are started afresh.
    """
    plan = lab.plan
    existing = network.list_namespaces()
    if network.FABRIC_NAMESPACE not in existing:
        container.stop_all_containers()
        network.remove_network()
        existing = []
        network.create_fabric(plan)
    for member in plan.nodes:
        if network.get_namespace_name(member) not in existing:
            process.kill_cgroup(member.name)
            network.create_node_network(plan, member, is_vm=member.name in lab.machines)
            if lab.round_trip_ms:
                network.add_latency(member, lab.round_trip_ms)
            if PROXIED in lab.get_customizations(member.name):
                network.require_proxy(member)


def prepare_user_data(lab: Lab) -> dict[str, str]:
    """Fill the lab's web site, and return each node's cloud-init user data by node name."""
    if lab.bare:
        nodes = format_json(build_nodes_info(lab.plan)).encode()
        DirectorySite(cloud_services.LAB_SITE_DIR).write("bootstrap/nodes_info.json", nodes)
        return dict.fromkeys((member.name for member in lab.plan.nodes), "#cloud-config\n{}\n")
    if lab.commit:
        return old_release.ensure_user_data(lab)
    release = publish_lab_release(lab)
    key = (LAB_STATE_DIR / "cluster.key").read_text(encoding="utf-8").strip()
    return {
        member.name: render_user_data(
            member.name,
            build_nodes_info(lab.plan),
            replace(lab.plan.settings, name=LAB_CLUSTER_NAME),
            bootstrap_url=BOOTSTRAP_URL,
            cluster_key=key,
            allowed_signers=release.allowed_signers,
            setup=lab.setup,
        )
        for member in lab.plan.nodes
    }


def find_stopped_nodes(lab: Lab) -> list[Node]:
    """Return the lab's nodes that are powered off or have not been created yet."""
    return [member for member in lab.plan.nodes if not node.get_container(member).is_running]


def describe_boot_step(stopped_nodes: Sequence[Node]) -> str:
    """Return the title of the step in which `lab up` boots the nodes that are not running."""
    if not stopped_nodes:
        return "Checking the running nodes"
    if len(stopped_nodes) == 1:
        return f"Booting {stopped_nodes[0].name}"
    return f"Booting {len(stopped_nodes)} nodes"


def boot_nodes(lab: Lab, user_data_by_node: Mapping[str, str]) -> None:
    """Install and boot, in parallel, all nodes that are not running, and wait for them."""
    stopped_nodes = find_stopped_nodes(lab)
    for member in lab.plan.nodes:
        user_data = user_data_by_node[member.name]
        customizations = lab.get_customizations(member.name)
        if member.name in lab.machines:
            node.install_vm(
                member, lab.plan, vm_image.get_cache_path(lab.suite), user_data, customizations
            )
        else:
            node.install_container(
                member, rootfs.get_cache_path(lab.suite), user_data, customizations, lab.plan.nodes
            )
        node.power_on(member)
    wait_for_boot(lab.plan.nodes, powered_on=stopped_nodes)


def wait_for_boot(nodes: Iterable[Node], powered_on: Sequence[Node]) -> None:
    """Wait until the nodes have booted, and print the failed units of those just `powered_on`.

    A failed unit is not an error.
    """
    started_at = time.monotonic()
    # VMs come last, because the containers' shorter timeout would expire while waiting for a VM.
    for member in sorted(nodes, key=_is_vm):
        timeout_seconds = VM_BOOT_TIMEOUT_SECONDS if _is_vm(member) else BOOT_TIMEOUT_SECONDS
        failed_units = node.wait_until_booted(member, started_at + timeout_seconds)
        if failed_units and member in powered_on:
            # Each line of `systemctl --failed` begins with the unit's name.
            names = ", ".join(line.split()[0] for line in failed_units.splitlines())
            console.print(f"{member.name} has booted, but these systemd units failed: {names}")


def _is_vm(member: Node) -> bool:
    return qemu.is_vm(node.get_container(member))


def wait_for_version(lab: Lab) -> bool:
    """Wait for the `--setup` version to be rolled out, and print the result.

    Returns whether all nodes that are not drained have it and clients are served. Returns True at
    once if `lab up` does not roll out a version in this lab.
    """
    if not lab.setup or lab.demo or lab.bare or lab.commit:
        return True
    release = load_cached_release(LAB_STATE_DIR)
    if release is None:
        raise CommandError("The lab has no release. Run `lab down`, and then `lab up` again.")
    console.print(
        f"Waiting for all nodes to install version {get_version(release)} of your service."
    )
    started_at = time.monotonic()
    monitor = LabMonitor(ClusterSession("", as_json=False, state_dir=LAB_STATE_DIR))
    request = monitor.build_request()
    view = wait_until_applied(monitor.session, release, request)
    if not is_request_complete(view, release, request):
        console.print(view.summary)
        console.print(monitor.explain_failure(request.select_nodes(view, release), release))
        return False
    elapsed_seconds = time.monotonic() - started_at
    console.print(f"Your service was installed on all nodes in {elapsed_seconds:.1f} s.")
    console.print(view.summary)
    for line in describe_client_addresses(lab.plan, lab.get_node(str(view.active))):
        console.print(line)
    return True


def describe_client_addresses(plan: Plan, active: Node) -> Iterator[str]:
    """Yield a sentence on where clients reach the service, for each protocol that it uses."""

    def format_addresses(ip: str | None, protocol: str) -> str:
        numbers = [port.number for port in plan.ports if port.protocol == protocol]
        return ", ".join(f"{ip}:{ports}" for ports in format_number_ranges(numbers))

    if addresses := format_addresses(cloud_services.get_load_balancer_ip(plan), "Tcp"):
        yield f"Clients can reach your service at {addresses}."
    node_ip = active.private_ip if plan.settings.frontend == "internal" else active.public_ip
    if addresses := format_addresses(node_ip, "Udp"):
        yield f"UDP clients must use the active node's own address, which is now {addresses}."


def set_node_power(name: str, *, is_on: bool) -> None:
    """Power a lab node off, or power it on and wait until it has booted."""
    with lock_running_lab() as lab:
        if is_on:
            member = lab.get_node(name)
            node.power_on(member)
            wait_for_boot([member], powered_on=[member])
        else:
            node.power_off(lab.get_node(name))


def tear_down_lab() -> None:
    """Remove the lab's processes, network and files, even if it was only partly created."""
    container.stop_all_containers()
    shutdown.stop_shutdown_unit()
    network.remove_network()
    unmount_and_remove(LAB_STATE_DIR)
    if LAB_STATE_DIR.parent.exists():
        LAB_STATE_DIR.parent.rmdir()


@contextmanager
def lock_running_lab() -> Iterator[Lab]:
    """Yield the running lab while holding the lock that keeps other commands from changing it."""
    with lock_lab():
        yield require_lab()


@contextmanager
def show_timed_step(description: str) -> Iterator[None]:
    """Show a progress indicator while the block runs, and then print how long it took."""
    started_at = time.monotonic()
    with create_progress_display(console) as progress:
        progress.add_task(description, total=None)
        yield
    console.print(f"{description}: done in {time.monotonic() - started_at:.1f} s")


@contextmanager
def handle_termination_signals(handler: Any) -> Iterator[None]:
    """Temporarily install `handler` for SIGINT, SIGTERM and SIGHUP, except for ignored ones."""
    available = [getattr(signal, name) for name in TERMINATION_SIGNALS if hasattr(signal, name)]
    previous_handlers = {}
    for number in available:
        if signal.getsignal(number) is not signal.SIG_IGN:
            previous_handlers[number] = signal.signal(number, handler)
    try:
        yield
    finally:
        for number, previous_handler in previous_handlers.items():
            signal.signal(number, previous_handler)
