"""What `azure up` does: what differs now, and how that is mended.

It begins with all resources of a kind, and then waits for each: Azure makes them at the same time.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from azure.core.exceptions import AzureError, HttpResponseError

from deploy import CommandError
from deploy.azure.capacity import CAPACITY_PROVIDERS, validate_capacity
from deploy.azure.client import (
    OPERATION_TIMEOUT_SECONDS,
    POLL_INTERVAL_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    TRANSIENT_ERROR_CODES,
    is_transient_error,
    iter_backoff_delays,
    retry_transient_errors,
)
from deploy.azure.diff import describe_differences, merge_desired
from deploy.azure.error_text import get_error_code
from deploy.azure.inventory import (
    AzureCluster,
    build_settings_tags,
    determine_deferred_settings,
    has_owner_tag,
    inspect_resources,
    is_provisioned,
)
from deploy.azure.resources import (
    OWNER_TAG,
    RESOURCE_TYPES,
    STATIC_WEBSITE_BODY,
    Body,
    Resource,
    build_custom_data,
    get_provisioning_state,
    has_allocation_failed,
)
from deploy.azure.response_check import translate_decode_errors
from deploy.release.edit import (
    build_agent,
    describe_release_changes,
    drop_expired_directives,
    format_old_tool_warning,
)
from deploy.release.publish import (
    cache_release,
    collect_companion_files,
    fetch_latest_release,
    find_outdated_files,
    load_cached_release,
    publish_release,
    upload_changed_files,
)
from deploy.state_dir import compute_key_fingerprint

CONCURRENT_CHANGE_MESSAGE = (
    "another `azure up` changed the resource group meanwhile: run `azure up` again."
)

CAPACITY_STEP, SETUP_STEP = "sizes and limits", "setup files"

OUTCOME_BY_ACTION = {
    "adopt": "adopted",
    "change": "changed",
    "create": "created",
    "leave": "left",
    "repair": "repaired",
    "upload": "uploaded",
}
"""What `up` says of a step that has done this."""


@dataclass(frozen=True)
class Change:
    """What is to be done: a word of `DONE`, `check`, `register` or `wait for`."""

    action: str
    details: tuple[str, ...] = ()
    reason: str = field(default="", compare=False)  # Azure's words are new in each of its answers


@dataclass
class StepTracker:
    """What is under way, what came of the rest, and how the operator hears of it."""

    report: Callable[[str, str, float], None]  # a step, its outcome or "" as it begins, its seconds
    confirm: Callable[[str], bool]  # whether the operator says yes to a question
    running: dict[str, float] = field(default_factory=dict)  # since when, on the monotonic clock
    durations: dict[str, float] = field(
        default_factory=dict
    )  # how long each step took that is done
    errors: dict[str, Exception] = field(default_factory=dict)

    def begin_step(self, name: str) -> None:
        """A step begins, or is tried again."""
        if name not in self.running:
            self.running[name] = time.monotonic()
            self.report(name, "", 0.0)

    def end_step(self, name: str, outcome: str | Exception) -> None:
        """A step is done, or `outcome` is the exception that ended it."""
        seconds = time.monotonic() - self.running.pop(name)
        if isinstance(outcome, Exception):
            self.errors[name], outcome = outcome, "FAILED"
        else:
            self.durations[name] = round(seconds, 1)
        self.report(name, outcome, seconds)

    @contextmanager
    def track_step(self, name: str, outcome: str) -> Iterator[None]:
        """What is done within the block."""
        self.begin_step(name)
        try:
            yield
        except (AzureError, CommandError, OSError) as error:
            self.end_step(name, error)
            raise
        self.end_step(name, outcome)


def plan_changes(cluster: AzureCluster) -> dict[str, Change]:
    """What each step of `up` would do now, by its name."""
    providers = {
        f"provider {name}": Change("register") for name in sorted(cluster.unregistered_providers)
    }
    if cluster.unregistered_providers & CAPACITY_PROVIDERS:
        providers[CAPACITY_STEP] = Change("check", ("as soon as the providers are registered",))
    wanted, present = cluster.build_desired_resources(), cluster.existing
    parts = {
        key: plan_resource_change(resource, present.get(key)) for key, resource in wanted.items()
    }
    others = {name: compare(cluster) for name, (compare, _) in get_site_steps(cluster).items()}
    return {cluster.group_step_name: plan_group_change(cluster), **providers, **parts, **others}


StepAction = Callable[[AzureCluster], object]


def get_site_steps(
    cluster: AzureCluster,
) -> dict[str, tuple[Callable[[AzureCluster], Change], StepAction]]:
    """What is done at the web site: how it is compared, and what mends it."""
    return {
        **(
            {}
            if cluster.plan.web_server_url
            else {"web site": (plan_website_change, enable_static_website)}
        ),
        **({SETUP_STEP: (plan_setup_change, upload_setup_files)} if cluster.setup else {}),
        "release": (plan_release_change, ensure_release),
    }


def reconcile_cluster(cluster: AzureCluster, watch: StepTracker) -> None:
    """Do all of it, up to what fails. Raises `AzureError`, `Refusal`, `OSError`.

    The release names all addresses, and a machine that boots finds the web site as it should be.
    """
    register_providers(cluster, watch)
    with watch.track_step(
        cluster.group_step_name, OUTCOME_BY_ACTION[plan_group_change(cluster).action]
    ):
        reconcile_group(cluster)
    *others, machines = RESOURCE_TYPES
    for kind in others:
        reconcile_resources(cluster, kind, watch)
    for name, (compare, mend) in get_site_steps(cluster).items():
        with watch.track_step(name, OUTCOME_BY_ACTION[compare(cluster).action]):
            run_with_blob_data_role(cluster, watch, partial(mend, cluster))
    reconcile_resources(cluster, machines, watch)


def register_providers(cluster: AzureCluster, watch: StepTracker) -> None:
    """Let the subscription use them, and then check sizes and limits."""
    for name in cluster.unregistered_providers:
        cluster.client.register_provider(name)
    for name in cluster.unregistered_providers:
        with watch.track_step(f"provider {name}", "registered"):
            cluster.client.wait_for_provider(name)
    if cluster.unregistered_providers & CAPACITY_PROVIDERS:
        with watch.track_step(CAPACITY_STEP, "checked"):
            validate_capacity(cluster)


# ---- The resource group


def plan_group_change(cluster: AzureCluster) -> Change:
    """What happens to the resource group."""
    if cluster.group is None:
        return Change("create")
    if not has_owner_tag(cluster.group):
        return Change("adopt")
    found = cluster.group.get("tags") or {}  # Azure may answer it without any
    lines = tuple(describe_differences({"tags": dict(cluster.plan.tags)}, {"tags": found}))
    return Change("change" if lines else "leave", lines)


def reconcile_group(cluster: AzureCluster) -> None:
    """Create the group, make an empty one ours, or give it the operator's tags."""
    if plan_group_change(cluster).action == "leave":
        return
    if cluster.client.get_group() != cluster.group:
        raise CommandError(CONCURRENT_CHANGE_MESSAGE)
    key = cluster.state_dir.ensure_key()
    own = {**OWNER_TAG, **build_settings_tags(cluster.plan), "key": compute_key_fingerprint(key)}
    before = cluster.group or {"location": cluster.settings.region}
    tags = {**before.get("tags", {}), **dict(cluster.plan.tags), **own}
    cluster.client.put_group({"location": before["location"], "tags": tags})


# ---- A resource


def get_updatable_body(resource: Resource, found: Body) -> Body:
    """What is made so on a resource that is there: also the size of a machine without a host."""
    if not has_allocation_failed(found):
        return resource.updatable_body
    size = {"hardwareProfile": resource.body["properties"]["hardwareProfile"]}
    changed: Body = merge_desired({"properties": size}, resource.updatable_body)
    return changed


def plan_resource_change(resource: Resource, body: Body | None) -> Change:
    """What happens to a resource that is there as `body`."""
    if body is None:
        return Change("create")
    if not is_provisioned(body):
        return Change("wait for", (get_provisioning_state(body),))
    lines = tuple(describe_differences(get_updatable_body(resource, body), body))
    if get_provisioning_state(body) != "Succeeded":
        return Change("repair", (get_provisioning_state(body), *lines))
    if lines:
        return Change("change", lines)
    return Change("leave", tuple(describe_differences(resource.body, body)))


def reconcile_resources(cluster: AzureCluster, kind: str, watch: StepTracker) -> None:
    """Make all resources of a kind as they should be. Raises the first error.

    An answer may get lost, and the request be sent again while Azure is at work on it: what Azure
    then refuses is perhaps what it is making. So all is looked at again and compared. A refusal
    that nothing has happened to since is repeated only where its code says that it passes.
    """
    waits = iter_backoff_delays()
    while due := wait_and_plan_changes(cluster, kind):
        before = {key: cluster.existing.get(key) for key in due}
        errors = put_resources(cluster, due, watch)
        if not errors:
            return
        time.sleep(next(waits))
        for key in errors:
            cluster.existing.pop(key, None)  # it may be gone
        inspect_resources(cluster, kind)
        for key, error in errors.items():
            is_late = time.monotonic() - watch.running[key] > REQUEST_TIMEOUT_SECONDS
            is_same = (
                cluster.existing.get(key) == before[key]
                and get_error_code(error) not in TRANSIENT_ERROR_CODES
            )
            if is_late or is_same or not is_transient_error(error):
                watch.end_step(key, error)
        if watch.errors:
            raise next(iter(watch.errors.values()))
    for key in [*watch.running]:
        watch.end_step(key, "created")  # its answer was lost


def wait_and_plan_changes(cluster: AzureCluster, kind: str) -> dict[str, Change]:
    """What is to be done with resources of a kind, once Azure has ended what it does to them."""
    deadline = time.monotonic() + OPERATION_TIMEOUT_SECONDS
    while True:
        every = {key: r for key, r in cluster.build_desired_resources().items() if r.kind == kind}
        changes = {
            key: plan_resource_change(r, cluster.existing.get(key)) for key, r in every.items()
        }
        busy = [key for key, change in changes.items() if change.action == "wait for"]
        if not busy:
            return {key: change for key, change in changes.items() if change.action != "leave"}
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"{busy[0]}: Azure is at work on it for {OPERATION_TIMEOUT_SECONDS:g} s."
            )
        time.sleep(POLL_INTERVAL_SECONDS)
        inspect_resources(cluster, kind)


def put_resources(
    cluster: AzureCluster, due: dict[str, Change], watch: StepTracker
) -> dict[str, HttpResponseError]:
    """Begin with each of these, and then wait for each; Azure's refusals."""
    every, begun, errors = cluster.build_desired_resources(), {}, {}
    for key in due:
        watch.begin_step(key)
        try:
            begun[key] = cluster.client.begin_put_resource(
                every[key], build_request_body(cluster, every[key])
            )
            if cluster.settings.disk_gib and every[key].kind == "virtual machine":
                begun[key].wait(
                    OPERATION_TIMEOUT_SECONDS
                )  # a shared disk is attached to one at a time
        except HttpResponseError as error:
            errors[key] = error
            if error.status_code == 403:  # a role, a policy or a region: others get the same
                break
    for key, operation in begun.items():
        try:
            cluster.existing[key] = cluster.client.wait_for_resource(operation)
            watch.end_step(key, OUTCOME_BY_ACTION[due[key].action])
        except HttpResponseError as error:
            errors[key] = error
    return errors


def build_request_body(cluster: AzureCluster, resource: Resource) -> Body:
    """The body that makes a resource as it should be; a new one with what is sent only then."""
    if found := cluster.existing.get(resource.key):
        mended: Body = merge_desired(get_updatable_body(resource, found), found)
        return mended
    body: Body = merge_desired(resource.create_only_body, resource.body)
    if resource.kind in ("storage account", "virtual machine"):
        key = cluster.state_dir.ensure_key()
        validate_group_key(cluster, key)
    if resource.kind == "virtual machine":
        body = merge_desired(build_custom_data(cluster.render_user_data(resource.name, key)), body)
        body |= cluster.purchase_body
    return body


def validate_group_key(cluster: AzureCluster, key: str) -> None:
    """Refuse to go on with a key that is not, by now, the group's: two are no cluster.

    Whoever wrote the group's tag last goes on, be it from another computer.
    """
    tags = (cluster.client.get_group() or {}).get("tags") or {}  # a new one may not be known yet
    if tags.get("key", compute_key_fingerprint(key)) != compute_key_fingerprint(key):
        raise CommandError(CONCURRENT_CHANGE_MESSAGE)


# ---- The web site


def run_with_blob_data_role(
    cluster: AzureCluster, watch: StepTracker, act: Callable[[], object]
) -> None:
    """Do something at the web site. An owner may lack the role for it, and get it now."""
    account = cluster.immutable_settings.storage_account
    question = (
        f"You lack the role Storage Blob Data Contributor for the web site's files, in {account}."
        " Give it to yourself? Azure takes up to ten minutes to apply it."
    )
    try:
        act()
    except HttpResponseError as error:
        if get_error_code(error) != "AuthorizationPermissionMismatch" or not watch.confirm(
            question
        ):
            raise
        try:
            cluster.client.assign_blob_data_role(account)
        except HttpResponseError:  # few may give roles: the first refusal says what to do
            raise error from None
        retry_transient_errors(act, {get_error_code(error)}, OPERATION_TIMEOUT_SECONDS)


def plan_website_change(cluster: AzureCluster) -> Change:
    """Whether the web site must be switched on."""
    if not cluster.blob_service:
        return Change("create")
    lines = tuple(describe_differences(STATIC_WEBSITE_BODY, cluster.blob_service))
    return Change("change" if lines else "leave", lines)


def enable_static_website(cluster: AzureCluster) -> None:
    """Switch the web site on."""
    if plan_website_change(cluster).action == "leave":
        return
    body = merge_desired(STATIC_WEBSITE_BODY, cluster.blob_service)
    cluster.client.put_blob_service(cluster.immutable_settings.storage_account, body)


def plan_setup_change(cluster: AzureCluster) -> Change:
    """Which of the application's files the web site must serve and does not."""
    lines = tuple(find_outdated_files(cluster.get_hosted_setup_files(), cluster.served_digests))
    return Change("upload" if lines else "leave", lines)


def upload_setup_files(cluster: AzureCluster) -> None:
    """Upload what the first-boot documents have no room for and the web site does not serve."""
    with translate_decode_errors(cluster.blob_endpoint):
        upload_changed_files(cluster.open_site(), cluster.get_hosted_setup_files())


def plan_release_change(cluster: AzureCluster) -> Change:
    """What a new release says that the newest does not, or which of its files are missing."""
    if cluster.site_error:
        return Change("upload", reason=f"it can't be looked at: {cluster.site_error}")
    wanted, found = cluster.build_next_release(), cluster.latest_release
    if not wanted or not found:
        return Change("create")
    if found.etag is None:
        return Change("change", ("it is not there",))
    lines = describe_release_changes(
        drop_expired_directives(found.release, time.time()), wanted.release
    )
    if warning := format_old_tool_warning(found.release, wanted.release):
        lines.append(warning)
    files = wanted.files | collect_companion_files(found, build_agent())
    lines = lines or find_outdated_files(files, cluster.served_digests)
    return Change("change" if lines else "leave", tuple(lines))


def ensure_release(cluster: AzureCluster) -> None:
    """Sign and upload what the web site does not serve yet, and write the operator's copy."""
    cluster.state_dir.write_cluster_files(cluster.build_nodes_info(), cluster.build_endpoints())
    cluster.state_dir.write_region(cluster.settings.region)
    if plan_release_change(cluster).action != "leave":
        publish_cluster_release(cluster)
    if cluster.latest_release:
        cache_release(cluster.state_dir.path, cluster.latest_release)


def publish_cluster_release(cluster: AzureCluster) -> None:
    """Make what nodes should be told the newest release."""
    folder, site = cluster.state_dir.path, cluster.open_site()
    with translate_decode_errors(cluster.blob_endpoint):
        if cluster.site_error:
            cluster.latest_release = fetch_latest_release(
                site, load_cached_release(folder), cluster.get_allowed_signers()
            )
            determine_deferred_settings(cluster)
        if successor := cluster.build_next_release():  # the addresses came first
            wanted, files, _ = successor
            code = build_agent()
            key, now = cluster.signing_key, time.time()
            published = publish_release(
                site,
                cluster.latest_release,
                wanted,
                key=key,
                now=now,
                code=code,
                files=files,
                folder=folder,
            )
            cluster.latest_release = published.after
