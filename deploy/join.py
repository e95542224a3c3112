"""The verb `join`: machines that run already become the nodes of a cluster.

Each of them runs a script once. It brings the files that a new machine gets with its first boot,
and changes none that is there. `loader.py remove` deletes them again.
"""

import shlex
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import click

from agent.facts.nodes_info import AZURES_NAME
from agent.facts.release import Release
from agent.software.manifest import state_files
from agent.software.node_files import OWN_WEB_SERVER, node_files
from agent.tools.files import Paths
from deploy import Refusal
from deploy.azure.state import StateFolder, state_of_cluster
from deploy.checkout import CHECKOUT
from deploy.cluster.nodes_info import NodesInfo, nodes_in, read_nodes_info
from deploy.cluster.options import path
from deploy.cluster.plan import Plan, plan_of
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import Settings, settings_of
from deploy.cluster.traffic_manager import DOMAIN, template
from deploy.files import text_in, write_json, write_whole
from deploy.orders.order import Signer, key_option
from deploy.orders.publish import publish_to_folder
from deploy.release.publish import Folder, seen_release
from deploy.userdata import JOIN_DISK, MODES, files_of_node

SCRIPT = CHECKOUT / "deploy" / "cluster" / "join.sh"

NEXT = """
1. Have your web server serve {site} at {web_site}/.
2. Copy each script to its machine and run it there as root. The scripts hold the cluster's key:
{scripts}
{more}. Run `active-passive status --cluster {name}`.
The service that runs there already comes last: see docs/running-machines.md."""

NEXT_NAME = """\
3. Create the name that leads clients to the active node:
   az deployment group create --resource-group GROUP --template-file {file}
4"""


@click.command("join")
@click.argument("nodes_file", metavar="NODES_INFO", type=path)
@click.option(
    *("--load-balancer", "balancer"), required=True, metavar="ADDRESS", help="Of the cluster."
)
@click.option("--config", type=path, help="File of settings.  [cluster.toml, if it is there]")
@key_option
def join_command(nodes_file: Path, balancer: str, config: Path | None, *, key: str) -> None:
    """Make a cluster of machines that run already.

    NODES_INFO is a file like nodes_info.json with their names and addresses. Prints what to do:
    each machine runs a script of its own. If there is a cluster already, it gets the machines'
    new addresses by a release, as with `publish`.
    """
    settings = settings_of(config, {})
    nodes = read_nodes_info(nodes_file, settings.peer_address)
    plan = plan_of(settings, nodes_in(nodes_file), network="")
    state = state_of_cluster(settings.name)
    refuse_settings_of_new_machines(plan, seen_release(state.folder))
    address = address_in(balancer)
    if settings.frontend == "dns" and not address.strip("0123456789."):
        raise Refusal(
            f"--load-balancer {balancer}: with frontend = dns, use the name that clients ask for,"
            f" such as {settings.name}{DOMAIN}."
        )
    endpoints = plan.endpoints(address, settings.web_site)
    state.key_made_if_missing()  # `notify` needs it
    signer, site = Signer(key, as_json=False), Folder(state.site)
    signers = publish_to_folder(signer, site, state.folder, nodes_file, config).allowed_signers
    state.write_cluster(nodes, endpoints)
    scripts = {name: script(name, nodes, settings, state, signers) for name in nodes}
    folder = state.folder / "join"
    for name, text in scripts.items():
        write_whole(folder / f"{name}.sh", text.encode(), mode=0o600, folder_mode=0o700)
    names = "\n".join(f"   {folder / name}.sh" for name in scripts)
    more = "3"
    if settings.frontend == "dns" and address.endswith(DOMAIN):
        file = folder / "traffic-manager.json"
        write_json(file, template(plan, address))
        more = NEXT_NAME.format(file=file)
    where = {"site": state.site, "web_site": settings.web_site, "name": settings.name}
    click.echo(NEXT.format(scripts=names, more=more, **where))


def address_in(balancer: str) -> str:
    """The load balancer's address, also from a URL. Raises `Refusal`."""
    with suppress(ValueError):
        if address := urlsplit(balancer if "//" in balancer else f"//{balancer}").hostname:
            return address
    raise Refusal(f"--load-balancer {balancer}: use its address, such as 10.0.0.9.")


def refuse_settings_of_new_machines(plan: Plan, seen: Release | None) -> None:
    """Refuse what would change what a machine runs already, or has no meaning there."""
    settings = plan.settings
    if settings.cluster_port == HTTP_PORT:
        raise Refusal(
            f"cluster_port = {HTTP_PORT}: your machines may serve something there: set another"
            " one in cluster.toml, such as 8001."
        )
    if not plan.web_server:
        raise Refusal(
            f"web_site = {settings.web_site}: set the address at which your own web server serves"
            " the releases, such as https://releases.example.com."
        )
    if settings.setup and not (seen and seen.application):  # else the machine gets it by a release
        raise Refusal("setup: is for new machines: install your service on these yourself.")


def paths_needed(settings: Settings, nodes: NodesInfo) -> list[str]:
    """Where a node has files of its own, which no machine may have before it joins."""
    files = node_files(settings.period_seconds, settings.cluster_port, "", nodes)
    paths, (usual, own) = Paths(), next(iter(OWN_WEB_SERVER.items()))
    others = [*state_files(paths), paths.run] + [paths.disk] * (settings.disk_gib > 0)
    return sorted({*files, *(path.as_posix().replace(usual, own) for path in others)})


def script(
    node: str, nodes: NodesInfo, settings: Settings, state: StateFolder, allowed_signers: str
) -> str:
    """What that machine runs to become a node."""
    from agent.facts.identity import (  # noqa: PLC0415 - loads `requests`
        INSTANCE_DOCUMENT,
        METADATA_URL,
        UUID,
    )

    site, cluster_key = f"{settings.web_site}/bootstrap", state.key_made_if_missing()
    files = files_of_node(
        node,
        nodes,
        settings,
        bootstrap_url=site,
        cluster_key=cluster_key,
        allowed_signers=allowed_signers,
    )
    written = (
        f"write {name} {'077' if name in MODES else '022'} <<'@END@'\n{text}@END@\n"
        for name, text in files.items()
    )
    commands = JOIN_DISK * (settings.disk_gib > 0)
    address = f"{settings.peer_address}_ip"
    words = {
        "@NODE@": node,
        "@UUID@": UUID,
        "@MACHINE@": nodes[node].get(AZURES_NAME, node),
        "@CLUSTER@": settings.name,
        "@PORT@": str(settings.cluster_port),
        "@METADATA@": f"{METADATA_URL}/{INSTANCE_DOCUMENT}",
        "@SITE@": site,
        "@PEERS@": " ".join(nodes[name][address] for name in nodes if name != node),
        "@PATHS@": shlex.join(paths_needed(settings, nodes)),
        "@COMMANDS@": "\n".join(map(shlex.join, commands)),
        "@FILES@": "".join(written),  # last: nothing in them is to be replaced
    }
    text = text_in(SCRIPT)
    for word, value in words.items():
        text = text.replace(word, value)
    return text
