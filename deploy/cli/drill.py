"""The `drill` command."""

import json
from pathlib import Path

import click

from deploy.cli.cluster_selection import release_options
from deploy.cli.options import parse_path
from deploy.operations.apply_release import (
    ClusterSession,
    open_release_site,
    require_latest_release,
    require_root_for_lab,
    resolve_signing_key,
)
from deploy.operations.drill import Drill, choose_drill_target, execute_drill
from deploy.operations.drill_report import (
    format_report_lines,
    render_report_html,
)
from deploy.status.cluster_view import fetch_cluster_view
from deploy.status.fetch import load_cluster_endpoints
from deploy.util.files import write_atomically

EXIT_DRILL_FAILED = 1


@click.command("drill")
@click.option(
    "--crash", is_flag=True, help="Switch the active node off, instead of a planned move."
)
@click.option(
    "--page", "file", type=parse_path, help="Where the page goes.  [drill-TIME.html, here]"
)
@release_options
def drill_command(caller: ClusterSession, file: Path | None, *, crash: bool) -> None:
    """Move the role and back, and measure what clients notice.

    Writes a page for your records. The cluster is left as it was, also after Ctrl-C.

    Exit code 0: within the promised limits; 1: not so; 2: error, or nobody could take over.
    """
    folder = caller.state_dir
    require_root_for_lab(folder)
    view = fetch_cluster_view(load_cluster_endpoints(folder))
    with open_release_site(folder) as site:
        release = require_latest_release(
            site, folder, resolve_signing_key(caller.signing_key, folder)
        ).release
    successor = choose_drill_target(view, release, crash=crash)
    drill = Drill(caller, release, view.active or "", crash)
    if crash:
        drill.validate_power_control()
    report = execute_drill(drill, successor, view)
    file = file or Path(f"drill-{report.started_at[:16].replace(':', '')}Z.html")
    write_atomically(file, render_report_html(report).encode())
    if caller.as_json:
        click.echo(json.dumps(report.as_json(), indent=2))
    for line in format_report_lines(report):
        caller.echo(line)
    caller.echo(f"The page is {file}.")
    click.get_current_context().exit(0 if report.has_passed else EXIT_DRILL_FAILED)
