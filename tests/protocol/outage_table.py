"""Simulate each row of the outage table, and write the figures into outages.txt.

python -m tests.protocol.outage_table
"""

import math
import re
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.protocol.support.outage_scenarios import Scenario, measure_outage

TABLE = Path(__file__).with_name("outages.txt")


def read_outage_table():
    """Return the seconds without service for each scenario. A row without a figure has NaN."""
    lines = [line for line in TABLE.read_text().splitlines() if line and line[0] != "#"]
    outages = {}
    for line in lines[1:]:
        *values, figure = re.split(" {2,}", line.strip())
        outages[Scenario(*values)] = float({"never": "inf", "?": "nan"}.get(figure, figure))
    return outages


def format_outage(seconds):
    return "never" if seconds == math.inf else f"{seconds:.0f}"


def format_row(values, figure, widths):
    return "  ".join([*map(str.ljust, values, widths, strict=False), figure.rjust(len("outage"))])


def write_outage_table(outages):
    """Replace the rows below the table's comment, with an empty line before each event."""
    lines = [line for line in TABLE.read_text().splitlines() if line.startswith("#")]
    widths = [max(map(len, column)) for column in zip(Scenario._fields, *outages, strict=True)]
    lines += ["", format_row(Scenario._fields, "outage", widths)]
    event = None
    for scenario, seconds in outages.items():
        if scenario.event != event:
            lines.append("")
        event = scenario.event
        lines.append(format_row(scenario, format_outage(seconds), widths))
    TABLE.write_text("\n".join(lines) + "\n")


def main():
    scenarios = list(read_outage_table())
    with ProcessPoolExecutor() as pool:
        figures = pool.map(measure_outage, scenarios)
        write_outage_table(dict(zip(scenarios, figures, strict=True)))


if __name__ == "__main__":
    main()
