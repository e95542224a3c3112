"""The verbs that talk to Azure, `azure up`, `plan` and `down` and `publish`, to their last line."""

import secrets
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import click
import requests
from azure.core.exceptions import AzureError, ClientAuthenticationError
from rich.console import Console
from rich.progress import Progress
from rich.table import Table

from agent.config.release import parse_cluster_id
from deploy import CommandError
from deploy.azure.arm_template import build_arm_template
from deploy.azure.blob_site import BlobSite, create_container_client
from deploy.azure.capacity import CAPACITY_PROVIDERS, register_hint_providers, validate_capacity
from deploy.azure.client import AzureClient, AzureTarget
from deploy.azure.credentials import format_mfa_error
from deploy.azure.disk import validate_no_shared_disk
from deploy.azure.error_hints import RESUME_HINT, expand_hint_commands
from deploy.azure.error_text import format_azure_error
from deploy.azure.image import DEFAULT_IMAGE, resolve_image
from deploy.azure.immutable_settings import resolve_immutable_settings
from deploy.azure.inventory import (
    PLACEHOLDER_KEY,
    AzureCluster,
    determine_deferred_settings,
    inspect_cluster,
    inspect_providers,
)
from deploy.azure.preflight import validate_existing_group
from deploy.azure.preflight_subnet import validate_subnet
from deploy.azure.reconcile import (
    Change,
    StepTracker,
    ensure_release,
    plan_changes,
    reconcile_cluster,
)
from deploy.azure.resources import ADMIN_USERNAME, RESOURCE_TYPES, Body
from deploy.azure.response_check import translate_decode_errors
from deploy.azure.teardown import list_deletable_resources, validate_no_new_resources
from deploy.cluster.plan import Plan, build_plan, is_url
from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import read_setup_files
from deploy.display.status import create_progress_display
from deploy.release.publish import AGENT_DOWNGRADE_WARNING, cache_release, load_cached_release
from deploy.release.signing import find_signing_key, read_login_key, read_public_key
from deploy.state_dir import apply_saved_region, compute_key_fingerprint, get_state_dir
from deploy.util.environment import get_program_command


def deploy_cluster(
    place: AzureTarget, settings: Settings, console: Console, *, adopt: bool, yes: bool
) -> None:
    """Create what is missing, change what differs, leave the rest; one `up` at a time."""
    build_plan(settings)  # refuses a name that no folder may have
    with get_state_dir(settings.name).lock():
        wanted = resolve_plan(settings)
        cluster, planned = compare_with_azure(place, wanted, adopt=adopt, is_confirmed=not yes)
        print_changes(cluster, planned, console)
        if all(change.action == "leave" for change in planned.values()):
            ensure_release(cluster)
            print_cluster_summary(cluster, console)
            return
        if not yes:
            click.confirm("Go on?", abort=True)
            # Who knows how long it took.
            cluster, now = compare_with_azure(
                place, wanted, adopt=adopt, storage_account_suffix=cluster.storage_account_suffix
            )
            if now != planned:
                raise CommandError(
                    "what there is changed while you were asked: nothing was done; run `azure up`"
                    " again to see what it would do now."
                )
        begun = time.monotonic()
        apply_changes(cluster, console, interactive=not yes)
        console.print(f"Done in {time.monotonic() - begun:.0f} s.")
        print_cluster_summary(cluster, console)


def apply_changes(
    cluster: AzureCluster, console: Console, *, interactive: bool = False
) -> dict[str, float]:
    """Do what is planned; how long each step took. Raises `Refusal` for the first that fails."""
    with create_progress_display(console) as progress:
        watch = StepTracker(
            partial(show_step, progress),
            lambda ask: interactive and confirm_during_progress(progress, ask),
        )
        try:
            with translate_decode_errors(cluster.client.target.arm_endpoint):
                reconcile_cluster(cluster, watch)
        except KeyboardInterrupt:
            console.print(expand_hint_commands(RESUME_HINT))
            raise
        except (AzureError, CommandError, OSError) as error:
            raise CommandError(format_failure(watch, error, cluster)) from error
    return watch.durations


def preview_changes(
    place: AzureTarget, settings: Settings, console: Console, *, adopt: bool
) -> bool:
    """Print what `up` would do; True where that is anything at all."""
    cluster, planned = compare_with_azure(place, resolve_plan(settings), adopt=adopt)
    print_changes(cluster, planned, console)
    return any(change.action != "leave" for change in planned.values())


def generate_template(place: AzureTarget, settings: Settings) -> tuple[Body, Path]:
    """The cluster as an ARM template, and the file of the key that it takes."""
    wanted = resolve_plan(settings)
    signing_key = read_public_key(find_signing_key(settings.signing_key))
    ssh_key = read_login_key(settings.ssh_key)
    state = get_state_dir(wanted.settings.name)
    release = load_cached_release(state.path)
    signers = release.allowed_signers if release else state.ensure_initial_signers(signing_key)
    key, image = state.ensure_key(wanted.settings.region), DEFAULT_IMAGE
    if wanted.settings.image != Settings.image:
        cloud = connect_to_azure(place, wanted.settings.name)
        with cloud.translate_errors("Azure"):
            image = resolve_image(cloud, wanted.settings)
    known = state.read_endpoints_or_empty()
    secure_boot = known.get("secure_boot", "") if known else image.secure_boot
    keeps = resolve_immutable_settings(
        wanted.settings.region, parse_cluster_id(signers), known, {}, secure_boot
    )
    made = build_arm_template(wanted, keeps, ssh_key, signers, key)
    for resource in made["resources"]:
        if resource["type"] == RESOURCE_TYPES["virtual machine"]:
            resource.update(image.purchase_body)
    return made, state.key_file


def compare_with_azure(
    place: AzureTarget,
    wanted: Plan,
    *,
    adopt: bool,
    storage_account_suffix: str = "",
    is_confirmed: bool = True,
) -> tuple[AzureCluster, dict[str, Change]]:
    """The cluster as Azure has it, and what `up` would do; refuses before anything is touched."""
    settings = wanted.settings
    signing_key = find_signing_key(settings.signing_key)
    read_public_key(signing_key)
    ssh_key, setup = read_login_key(settings.ssh_key), read_setup_files(settings.setup)
    cloud, state = connect_to_azure(place, settings.name), get_state_dir(settings.name)
    storage_account_suffix = storage_account_suffix or secrets.token_hex(8)
    own = (ssh_key, state, signing_key, setup, storage_account_suffix)
    cluster = AzureCluster(cloud, wanted, *own, is_confirmed=is_confirmed)
    for node in wanted.nodes:  # refuses settings that no node can be made of
        cluster.render_user_data(node.name, PLACEHOLDER_KEY)
    register_hint_providers(cluster)
    with cloud.translate_errors("Azure"):
        inspect_cluster(cluster)
        if cluster.latest_release and state.read_key():  # another operator may have rotated it
            cache_release(state.path, cluster.latest_release)
        validate_existing_group(cluster, adopt=adopt)
        validate_subnet(cluster)
        inspect_providers(cluster)
        if not cluster.unregistered_providers & CAPACITY_PROVIDERS:
            validate_capacity(cluster)
    determine_deferred_settings(cluster)
    return cluster, plan_changes(cluster)


def connect_to_azure(place: AzureTarget, group: str) -> AzureClient:
    """A connection to Azure, with a token."""
    cloud = AzureClient(place, group)
    try:
        cloud.credential.get_token(cloud.token_scope)
    except ClientAuthenticationError as error:
        raise CommandError(cloud.format_error_with_hint(error)) from error
    except (AzureError, ValueError) as error:
        raise CommandError(f"signing in to Azure: {format_azure_error(error)}") from error
    return cloud


def resolve_plan(settings: Settings) -> Plan:
    """The plan without URLs for addresses: one may differ at a second look, as behind many NATs."""
    build_plan(settings)  # what is wrong with them is told before anybody is asked for an address
    ssh_from = tuple(map(resolve_address, dict.fromkeys(settings.ssh_from)))
    return build_plan(replace(apply_saved_region(settings), ssh_from=ssh_from))


def resolve_address(source: str) -> str:
    """An address range; a URL becomes the address from which this computer reaches it."""
    if not is_url(source):
        return source
    try:
        with requests.get(source, timeout=10, stream=True) as answer:
            answer.raise_for_status()
            address = next(answer.iter_content(64), b"").decode("latin-1")
    except requests.RequestException as error:
        raise CommandError(
            f"ssh_from: {source} did not tell this computer's address ({type(error).__name__}):"
            " give the range that may reach SSH, like --ssh-from 203.0.113.7/32."
        ) from error
    return f"{address.strip()[:40]}/32"


# ---------------------------------------------------------------- publish


@contextmanager
def open_blob_site(endpoints: Mapping[str, str]) -> Iterator[BlobSite]:
    """The files of a cluster's web site, to read and to publish; `endpoints` as `up` wrote them."""
    cloud = connect_from_endpoints(endpoints)
    what = f"publishing to {endpoints['storage_account']}"
    with cloud.translate_errors(what), translate_decode_errors(endpoints["storage"]):
        site = create_container_client(endpoints["storage"], cloud.credential)
        yield BlobSite(site, endpoints["web_site"])


def connect_from_endpoints(endpoints: Mapping[str, str]) -> AzureClient:
    """A connection to the Azure that a cluster is on."""
    authority = endpoints["authority"] or None
    place = AzureTarget(endpoints["subscription"], endpoints["arm_endpoint"], authority)
    return connect_to_azure(place, endpoints["resource_group"])


def set_node_power(endpoints: Mapping[str, str], name: str, *, is_on: bool) -> None:
    """Switch a node's machine on or off."""
    cloud = connect_from_endpoints(endpoints)
    with cloud.translate_errors(name):
        cloud.set_vm_power(name, is_on=is_on)


def update_key_tag(endpoints: Mapping[str, str], key: str) -> None:
    """Say in the group's tags which key the cluster has now, for the next `up`."""
    cloud = connect_from_endpoints(endpoints)
    with cloud.translate_errors("Azure"):
        group = cloud.get_group()
        if group is None:
            raise CommandError(f"there is no resource group {cloud.scope.group} any more.")
        tags = {**group.get("tags", {}), "key": compute_key_fingerprint(key)}
        cloud.put_group({"location": group["location"], "tags": tags})


# ---------------------------------------------------------------- down


def delete_cluster(
    place: AzureTarget, name: str, console: Console, *, disk: bool, yes: bool
) -> None:
    """Delete the resource group, if it is ours and everything in it is."""
    state = get_state_dir(name)
    with state.lock():
        cloud = connect_to_azure(place, name)
        inside = list_deletable_resources(cloud)
        if inside is None:  # perhaps it is in another subscription: its key stays
            where = f"in subscription {place.subscription}"
            console.print(f"There is no resource group {name} {where}: nothing to remove.")
            return
        if not disk:
            validate_no_shared_disk(name, inside)
        print_resources_to_delete(name, inside, console)
        if not yes:
            if click.prompt("Its name, to delete all of this") != name:
                raise CommandError("that is not the group's name: nothing was deleted.")
            validate_no_new_resources(inside, list_deletable_resources(cloud) or [])
        begun = time.monotonic()
        with cloud.translate_errors(f"deleting {name}"), console.status(f"deleting {name} ..."):
            cloud.delete_group()
        state.remove()
        console.print(f"Deleted in {time.monotonic() - begun:.0f} s.")


def print_resources_to_delete(name: str, inside: list[Body], console: Console) -> None:
    """What `down` deletes."""
    table = Table("name", "type", title=f"To be deleted with resource group {name}")
    for body in sorted(inside, key=lambda body: (body["type"], body["name"])):
        table.add_row(body["name"], body["type"])
    console.print(table)


# ---------------------------------------------------------------- what the operator sees


def show_step(progress: Progress, name: str, outcome: str, seconds: float) -> None:
    """A clock while a step runs, then a line. What was left as it is, is not worth one."""
    if not outcome:
        progress.add_task(name, total=None)
        return
    progress.remove_task(next(task.id for task in progress.tasks if task.description == name))
    if outcome != "left":
        progress.console.print(f"{seconds:6.1f} s  {outcome:10}  {name}")


def confirm_during_progress(progress: Progress, question: str) -> bool:
    """Ask, without clocks that would write over it."""
    progress.stop()
    try:
        return click.confirm(question)
    except click.Abort:  # nobody is there
        return False
    finally:
        progress.start()


def print_changes(cluster: AzureCluster, planned: Mapping[str, Change], console: Console) -> None:
    """Where, what will be done, and how much is left as it is."""
    cloud, region = cluster.client, cluster.settings.region
    console.print(
        f"In {region}, subscription {cloud.subscription_label}, as {cloud.credential.description}:"
    )
    left = 0
    for name, change in planned.items():
        note = ""
        if change.action == "leave":
            left, note = left + 1, f"{name} stays, though it differs: "
        else:
            console.print(f"{change.action:9} {name}")
        for line in filter(None, (*change.details, change.reason)):
            console.print(f"          {note}{line}")
    if left:
        console.print(f"{left} are left as they are.")
    if cluster.deferral_message:
        console.print(cluster.deferral_message)
    if cluster.is_downgrade:
        click.echo(AGENT_DOWNGRADE_WARNING, err=True)
    factors = cloud.credential.get_claim("amr")  # no service has any
    if factors and "mfa" not in factors and left < len(planned):
        console.print(cloud.format_error_with_hint(ClientAuthenticationError(format_mfa_error())))


def format_failure(watch: StepTracker, error: Exception, cluster: AzureCluster) -> str:
    """What failed first, in whose words, and on the last line what to do about it."""
    name = next(iter(watch.errors), "Azure")
    if isinstance(error, CommandError):
        return f"{name}: {error}"
    with cluster.client.translate_errors(f"{name}: {format_azure_error(error)}"):
        words = cluster.client.format_error_with_hint(error, name)
    is_final = "\n" in words or getattr(error, "status_code", 0) in (400, 401, 403, 404)
    return (
        f"{name}: {words}" if is_final else f"{name}: {words}\n{expand_hint_commands(RESUME_HINT)}"
    )


def print_cluster_summary(cluster: AzureCluster, console: Console) -> None:
    """Where the cluster answers, and what to try."""
    url, first = cluster.build_endpoints()["load_balancer"], cluster.get_current_plan().nodes[0]
    ports, address = ", ".join(map(str, cluster.plan.ports)), cluster.get_load_balancer_ip()
    where = f"{url}/" if url.startswith("http:") else f"{address}, ports {ports},"
    if is_internal := cluster.settings.frontend == "internal":
        where = f"{where.rstrip(',')}, within its network alone,"
    asks = [f"  curl {url}/"] if url.startswith("http:") and not is_internal else []
    if cluster.plan.web_server_url:
        console.print(
            f"The nodes get their releases from {cluster.plan.web_server_url}/bootstrap: let that serve"
            f" {cluster.state_dir.site_dir}, now and after each release."
        )
    for line in (
        f"Cluster {cluster.settings.name} answers at {where} once a node is active: a new node"
        " installs itself in about three minutes. Try:",
        *asks,
        f"  {get_program_command()} status --cluster {cluster.settings.name}",
        f"  ssh {ADMIN_USERNAME}@{first.public_ip}",
    ):
        console.print(line)
