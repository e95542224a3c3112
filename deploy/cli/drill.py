"""The `drill` command, which tests a failover on a running cluster."""

import json
from pathlib import Path

import click

from deploy.cli.cluster_selection import release_options
from deploy.cli.options import PATH_TYPE, leave_data_option
from deploy.operations.change.apply_release import ClusterSession, require_root_for_lab
from deploy.operations.drill.drill_report import (
    format_report_lines,
    render_report_html,
)
from deploy.operations.drill.failover import run_drill
from deploy.util.files import write_atomically

EXIT_DRILL_FAILED = 1


@click.command("drill")
@click.option(
    "--crash", is_flag=True, help="Power off the active node instead of doing a planned switchover."
)
@click.option(
    "--page",
    "report_file",
    type=PATH_TYPE,
    help="File for the HTML report. Default: ./drill-TIME.html.",
)
@leave_data_option
@release_options
def drill_command(
    session: ClusterSession, report_file: Path | None, *, crash: bool, leave_data: bool
) -> None:
    """Fail over and back, and measure the outage for clients.

    Each move interrupts clients, so even a drill that passes reports failed requests. The result is
    saved as an HTML report. The cluster is restored afterwards, even after Ctrl-C.

    The exit code is 0 if the outages were within the cluster's worst-case limits, 1 if not, and 2
    on an error or if no other node could take over.
    """
    require_root_for_lab(session.state_dir)
    report = run_drill(session, crash=crash, leave_data=leave_data)
    if report_file is None:
        start_minute = report.started_at[: len("YYYY-MM-DDTHH:MM")].replace(":", "")
        report_file = Path(f"drill-{start_minute}Z.html")
    write_atomically(report_file, render_report_html(report).encode())
    if session.as_json:
        click.echo(json.dumps(report.as_json(), indent=2))
    for line in format_report_lines(report):
        session.echo(line)
    session.echo(f"The report was saved to {report_file}.")
    click.get_current_context().exit(0 if report.has_passed else EXIT_DRILL_FAILED)
