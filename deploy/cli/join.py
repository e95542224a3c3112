"""The verb `join`: machines that run already become the nodes of a cluster.

Each of them runs a script once. It brings the files that a new machine gets with its first boot,
and changes none that is there. `loader.py remove` deletes them again.
"""

import shlex
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import click

from agent.config.nodes_info import VM_NAME_KEY
from agent.config.release import Release
from agent.update.manifest import list_state_files
from agent.update.render_files import DEDICATED_APACHE_SUBSTITUTIONS, render_node_files
from agent.util.paths import Paths
from deploy import CommandError
from deploy.cli.options import key_option, parse_path
from deploy.cli.publish import publish_to_directory
from deploy.cloud_init import ENABLE_DISK_COMMANDS, PRIVATE_FILE_MODES, render_first_boot_files
from deploy.cluster.nodes_info import NodesInfo, read_nodes, read_nodes_info
from deploy.cluster.plan import Plan, build_plan
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import Settings, load_settings
from deploy.cluster.traffic_manager import TRAFFIC_MANAGER_DOMAIN, build_traffic_manager_template
from deploy.operations.apply_release import OperatorSession
from deploy.release.publish import DirectorySite, load_cached_release
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.files import read_text_file, write_atomically, write_json

JOIN_SCRIPT_TEMPLATE = CHECKOUT_DIR / "deploy" / "cluster" / "join.sh"

NEXT_STEPS_MESSAGE = """
1. Have your web server serve {site} at {web_site}/.
2. Copy each script to its machine and run it there as root. The scripts hold the cluster's key:
{scripts}
{more}. Run `active-passive status --cluster {name}`.
The service that runs there already comes last: see docs/running-machines.md."""

DNS_STEP_MESSAGE = """\
3. Create the name that leads clients to the active node:
   az deployment group create --resource-group GROUP --template-file {file}
4"""


@click.command("join")
@click.argument("nodes_file", metavar="NODES_INFO", type=parse_path)
@click.option(
    *("--load-balancer", "balancer"), required=True, metavar="ADDRESS", help="Of the cluster."
)
@click.option("--config", type=parse_path, help="File of settings.  [cluster.toml, if it is there]")
@key_option
def join_command(nodes_file: Path, balancer: str, config: Path | None, *, key: str) -> None:
    """Make a cluster of machines that run already.

    NODES_INFO is a file like nodes_info.json with their names and addresses. Prints what to do:
    each machine runs a script of its own. If there is a cluster already, it gets the machines'
    new addresses by a release, as with `publish`.
    """
    settings = load_settings(config, {})
    nodes = read_nodes_info(nodes_file, settings.peer_address)
    plan = build_plan(settings, read_nodes(nodes_file), network="")
    state = get_state_dir(settings.name)
    validate_join_settings(plan, load_cached_release(state.path))
    address = parse_balancer_address(balancer)
    if settings.frontend == "dns" and not address.strip("0123456789."):
        raise CommandError(
            f"--load-balancer {balancer}: with frontend = dns, use the name that clients ask for,"
            f" such as {settings.name}{TRAFFIC_MANAGER_DOMAIN}."
        )
    endpoints = plan.build_endpoints(address, settings.web_site)
    state.ensure_key()  # `notify` needs it
    signer, site = OperatorSession(key, as_json=False), DirectorySite(state.site_dir)
    signers = publish_to_directory(signer, site, state.path, nodes_file, config).allowed_signers
    state.write_cluster_files(nodes, endpoints)
    scripts = {name: render_join_script(name, nodes, settings, state, signers) for name in nodes}
    folder = state.path / "join"
    for name, text in scripts.items():
        write_atomically(folder / f"{name}.sh", text.encode(), mode=0o600, directory_mode=0o700)
    names = "\n".join(f"   {folder / name}.sh" for name in scripts)
    more = "3"
    if settings.frontend == "dns" and address.endswith(TRAFFIC_MANAGER_DOMAIN):
        file = folder / "traffic-manager.json"
        write_json(file, build_traffic_manager_template(plan, address))
        more = DNS_STEP_MESSAGE.format(file=file)
    where = {"site": state.site_dir, "web_site": settings.web_site, "name": settings.name}
    click.echo(NEXT_STEPS_MESSAGE.format(scripts=names, more=more, **where))


def parse_balancer_address(balancer: str) -> str:
    """The load balancer's address, also from a URL. Raises `Refusal`."""
    with suppress(ValueError):
        if address := urlsplit(balancer if "//" in balancer else f"//{balancer}").hostname:
            return address
    raise CommandError(f"--load-balancer {balancer}: use its address, such as 10.0.0.9.")


def validate_join_settings(plan: Plan, seen: Release | None) -> None:
    """Refuse what would change what a machine runs already, or has no meaning there."""
    settings = plan.settings
    if settings.cluster_port == HTTP_PORT:
        raise CommandError(
            f"cluster_port = {HTTP_PORT}: your machines may serve something there: set another"
            " one in cluster.toml, such as 8001."
        )
    if not plan.web_server_url:
        raise CommandError(
            f"web_site = {settings.web_site}: set the address at which your own web server serves"
            " the releases, such as https://releases.example.com."
        )
    if settings.setup and not (seen and seen.application):  # else the machine gets it by a release
        raise CommandError("setup: is for new machines: install your service on these yourself.")


def list_reserved_paths(settings: Settings, nodes: NodesInfo) -> list[str]:
    """Where a node has files of its own, which no machine may have before it joins."""
    files = render_node_files(settings.period_seconds, settings.cluster_port, "", nodes)
    paths, (usual, own) = Paths(), next(iter(DEDICATED_APACHE_SUBSTITUTIONS.items()))
    others = [*list_state_files(paths), paths.runtime_dir] + [paths.shared_disk] * (
        settings.disk_gib > 0
    )
    return sorted({*files, *(path.as_posix().replace(usual, own) for path in others)})


def render_join_script(
    node: str, nodes: NodesInfo, settings: Settings, state: StateDir, allowed_signers: str
) -> str:
    """What that machine runs to become a node."""
    from agent.config.identity import INSTANCE_DOCUMENT, METADATA_URL, PRODUCT_UUID_PATH  # noqa: PLC0415 - loads `requests`

    site, cluster_key = f"{settings.web_site}/bootstrap", state.ensure_key()
    files = render_first_boot_files(
        node,
        nodes,
        settings,
        bootstrap_url=site,
        cluster_key=cluster_key,
        allowed_signers=allowed_signers,
    )
    written = (
        f"write {name} {'077' if name in PRIVATE_FILE_MODES else '022'} <<'@END@'\n{text}@END@\n"
        for name, text in files.items()
    )
    commands = ENABLE_DISK_COMMANDS * (settings.disk_gib > 0)
    address = f"{settings.peer_address}_ip"
    words = {
        "@NODE@": node,
        "@UUID@": PRODUCT_UUID_PATH,
        "@MACHINE@": nodes[node].get(VM_NAME_KEY, node),
        "@CLUSTER@": settings.name,
        "@PORT@": str(settings.cluster_port),
        "@METADATA@": f"{METADATA_URL}/{INSTANCE_DOCUMENT}",
        "@SITE@": site,
        "@PEERS@": " ".join(nodes[name][address] for name in nodes if name != node),
        "@PATHS@": shlex.join(list_reserved_paths(settings, nodes)),
        "@COMMANDS@": "\n".join(map(shlex.join, commands)),
        "@FILES@": "".join(written),  # last: nothing in them is to be replaced
    }
    text = read_text_file(JOIN_SCRIPT_TEMPLATE)
    for word, value in words.items():
        text = text.replace(word, value)
    return text
