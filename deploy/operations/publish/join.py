"""Prepare the scripts that turn existing VMs into the nodes of a cluster.

Each VM runs its script once. The script installs the files that a new VM would get from cloud-init,
and changes no existing file. `loader.py remove` deletes them again.
"""

import re
import shlex
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import click

from agent.config.nodes_info import VM_NAME_KEY
from agent.update.created_files import list_state_files
from agent.update.render_files import DEDICATED_APACHE_SUBSTITUTIONS, render_node_files
from agent.util.paths import Paths
from deploy import CommandError
from deploy.cloud_init import ENABLE_DISK_COMMANDS, PRIVATE_FILE_MODES, render_first_boot_files
from deploy.cluster.nodes_info import NodesInfo, read_nodes, read_nodes_info
from deploy.cluster.plan import Plan, build_plan
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import SETTINGS_FILE, Settings
from deploy.cluster.traffic_manager import TRAFFIC_MANAGER_DOMAIN, build_traffic_manager_template
from deploy.display.plan import describe_required_disk
from deploy.operations.change.apply_release import OperatorSession
from deploy.operations.publish.to_cluster import PublishOptions, load_validated_settings
from deploy.operations.publish.to_directory import publish_to_directory
from deploy.release.edit import validate_key_is_current
from deploy.release.site_releases import DirectorySite, load_cached_release
from deploy.release.version_content import build_version_files
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.environment import quote_path
from deploy.util.files import read_text_file, write_atomically, write_json
from deploy.util.missing_programs import require_program
lazy from agent.config import identity

JOIN_SCRIPT_TEMPLATE = CHECKOUT_DIR / "deploy" / "cluster" / "join.sh"

NEXT_STEPS_MESSAGE = """
Next steps:
1. Configure your web server to serve the directory {site} at {web_site}/.
2. Copy each script to the machine that it is named after, and run it as root.
   The scripts contain the cluster's secret key, so delete them afterwards.
{scripts}
{dns_step}{last_step_number}. Check the cluster with `active-passive status --cluster {name}`.
{service_step}"""

MANUAL_SERVICE_MESSAGE = (
    "Then put your existing service under the cluster's control: see docs/running-machines.md."
)
PUBLISH_SERVICE_MESSAGE = """\
Your service is not installed yet. When all machines have joined, stop any copy of the service
that they already run, and then run `active-passive publish --config {config} --cluster {name}`."""

DNS_STEP_MESSAGE = """\
3. Create the Traffic Manager profile whose DNS name points to the active node:
   az deployment group create --subscription ID --resource-group GROUP --template-file {file}
"""


def prepare_join(nodes_file: Path, balancer: str, config: Path | None, *, signing_key: str) -> None:
    """Publish a release for existing VMs, write their join scripts, and print the next steps."""
    settings = load_validated_settings(config)
    nodes = read_nodes_info(nodes_file, settings.peer_address)
    plan = build_plan(settings, read_nodes(nodes_file), network="")
    state = get_state_dir(settings.name)
    validate_join_settings(plan)
    # A machine may still run the service by itself, so no other must install it before all have
    # joined. A machine that joins later installs the published version.
    current_release = load_cached_release(state.path)
    has_published_application = bool(current_release and current_release.application)
    if not has_published_application:
        build_version_files(settings)  # This finds mistakes while they are cheap to correct.
    address = parse_balancer_address(balancer)
    is_ip_address = not address.strip("0123456789.")
    if settings.frontend == "dns" and is_ip_address:
        raise CommandError(
            "With frontend = dns, --load-balancer must be the DNS name that clients use, such as"
            f" {settings.name}{TRAFFIC_MANAGER_DOMAIN}, not the IP address {balancer}."
        )
    endpoints = plan.build_endpoints(address, settings.web_site)

    require_program("ssh-keygen")
    if settings.notify:
        require_program("openssl")
    state.ensure_key()  # Publishing the `notify` setting requires the cluster key.
    session = OperatorSession(signing_key, as_json=False)
    release = publish_to_directory(
        session,
        DirectorySite(state.site_dir),
        state.path,
        PublishOptions(settings, settings.file, nodes_file, is_config_named=bool(config)),
        with_application=has_published_application,
        is_join=True,
    )
    validate_key_is_current(release, state.key_file)  # The scripts contain the key.
    state.write_cluster_files(nodes, endpoints)
    state.write_settings(settings)

    script_dir = state.path / "join"
    scripts = {
        script_dir / f"{name}.sh": render_join_script(
            name, nodes, settings, state, release.allowed_signers
        )
        for name in nodes
    }
    for path, script in scripts.items():
        write_atomically(path, script.encode(), mode=0o600, directory_mode=0o700)

    dns_step = ""
    if settings.frontend == "dns" and address.endswith(TRAFFIC_MANAGER_DOMAIN):
        template_file = script_dir / "traffic-manager.json"
        write_json(template_file, build_traffic_manager_template(plan, address))
        dns_step = DNS_STEP_MESSAGE.format(file=quote_path(template_file))
    service_step = MANUAL_SERVICE_MESSAGE
    if settings.has_service and not has_published_application:
        service_step = PUBLISH_SERVICE_MESSAGE.format(
            config=quote_path(config or SETTINGS_FILE), name=settings.name
        )
    click.echo(
        NEXT_STEPS_MESSAGE.format(
            site=state.site_dir,
            web_site=settings.web_site,
            scripts="\n".join(f"   {path}" for path in scripts),
            dns_step=dns_step,
            last_step_number=4 if dns_step else 3,
            name=settings.name,
            service_step=service_step,
        )
    )
    if settings.disk_gib:
        click.echo(describe_required_disk(settings), err=True)


def parse_balancer_address(balancer: str) -> str:
    """Return the host in a `--load-balancer` address or URL, or raise `CommandError`."""
    with suppress(ValueError):
        url = balancer if "//" in balancer else f"//{balancer}"
        if address := urlsplit(url).hostname:
            return address
    raise CommandError(
        f"Invalid value {balancer!r} for --load-balancer. Use the load balancer's IP address or"
        " host name, such as 10.0.0.9."
    )


def validate_join_settings(plan: Plan) -> None:
    """Raise `CommandError` for settings that would disturb existing VMs or do not apply to them."""
    settings = plan.settings
    if settings.cluster_port == HTTP_PORT:
        raise CommandError(
            f"`join` cannot use cluster_port = {HTTP_PORT}, because your machines may already use"
            " that port. Set cluster_port in cluster.toml to a free port, such as 8001."
        )
    if not plan.web_server_url:
        raise CommandError(
            "`join` needs your own web server for releases, but web_site is"
            f' "{settings.web_site}". Set web_site in cluster.toml to a URL such as'
            " https://releases.example.com."
        )


def list_reserved_paths(settings: Settings, nodes: NodesInfo) -> list[str]:
    """Return the paths that the agent will own, which must not exist on a VM before it joins."""
    reserved = set(render_node_files(settings.period_seconds, settings.cluster_port, "", nodes))
    paths = Paths()
    state_paths = [*list_state_files(paths), paths.runtime_dir]
    if settings.disk_gib > 0:
        state_paths.append(paths.shared_disk)
    # A joined VM runs a dedicated Apache instance. The first substitution gives its paths.
    default_path, dedicated_path = next(iter(DEDICATED_APACHE_SUBSTITUTIONS.items()))
    for path in state_paths:
        reserved.add(path.as_posix().replace(default_path, dedicated_path))
    return sorted(reserved)


def render_join_script(
    node: str, nodes: NodesInfo, settings: Settings, state: StateDir, allowed_signers: str
) -> str:
    """Return the shell script that turns an existing VM into the named cluster node."""
    bootstrap_url = f"{settings.web_site}/bootstrap"
    files = render_first_boot_files(
        node,
        nodes,
        settings,
        bootstrap_url=bootstrap_url,
        cluster_key=state.ensure_key(),
        allowed_signers=allowed_signers,
    )
    write_commands = []
    for path, content in files.items():
        umask = "077" if path in PRIVATE_FILE_MODES else "022"
        write_commands.append(f"write {path} {umask} <<'@END@'\n{content}@END@\n")
    disk_commands = ENABLE_DISK_COMMANDS if settings.disk_gib > 0 else ()
    address_key = f"{settings.peer_address}_ip"
    words = {
        "NODE": [node],
        "CLUSTER": [settings.name],
        "MACHINE": [nodes[node].get(VM_NAME_KEY, node)],
        "PORT": [str(settings.cluster_port)],
        "PEERS": [" ".join(nodes[name][address_key] for name in nodes if name != node)],
        "SITE": [bootstrap_url],
        "METADATA": [f"{identity.METADATA_URL}/{identity.INSTANCE_DOCUMENT}"],
        "UUID": [f"/{identity.PRODUCT_UUID_PATH}"],
        "PATHS": list_reserved_paths(settings, nodes),
    }
    code = {name: shlex.join(values) for name, values in words.items()}
    code["COMMANDS"] = "\n".join(map(shlex.join, disk_commands))
    code["FILES"] = "".join(write_commands)
    # In a single pass, no inserted text is mistaken for another placeholder.
    return re.sub(r"@([A-Z]+)@", lambda match: code[match[1]], read_text_file(JOIN_SCRIPT_TEMPLATE))
