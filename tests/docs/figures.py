"""Run the commands in docs/measurements.md, and update the measured figures in the manual.

    sudo .venv/bin/python -m tests.docs.figures

Use an otherwise idle machine. Each command prints its measurements as `LABEL,NUMBER` lines, which
are stored in docs/measurements.csv. A table row that begins with such a label is then filled in.
Three cells get the count, the median and the maximum. Two cells get the median and the maximum,
and a single cell gets the maximum. Nothing is changed unless every row has been measured again.
"""

import csv
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from statistics import median

from agent import __version__
from tests.docs.support.documents import CHECKOUT, DOCS_DIR

MEASUREMENTS_CSV = DOCS_DIR / "measurements.csv"
MEASUREMENTS_PAGE = DOCS_DIR / "measurements.md"
PAGES_WITH_FIGURES = (MEASUREMENTS_PAGE, CHECKOUT / "README.md")

COMMAND = re.compile(r"^    (\.venv/.+)", re.MULTILINE)
# pytest may print its progress dots at the start of the line.
MEASUREMENT_LINE = re.compile(r"^\.*([^,.][^,]*),([0-9]+\.[0-9]+)$")
TABLE_ROW = re.compile(r"^\| ([^|]+)((?: \| [0-9.]+[^|]*)+) \|$", re.MULTILINE)
NUMBER_CELL = re.compile(r"(?<=\| )[0-9]+(?:\.([0-9]+))?")  # The group captures the decimals.
VERSION_LABEL = re.compile(r"(?<=on version )[0-9]+\.[0-9]+\.[0-9]+")

Measurements = Mapping[str, list[float]]


class MissingMeasurementError(Exception):
    """A table would keep an old figure under the new version."""


def read_measurements() -> dict[str, list[float]]:
    """Return the recorded numbers for each label."""
    measurements: dict[str, list[float]] = {}
    with MEASUREMENTS_CSV.open(encoding="utf-8", newline="") as file:
        for label, number in csv.reader(file):
            measurements.setdefault(label, []).append(float(number))
    return measurements


def update_figures(text: str, measurements: Measurements) -> str:
    """Fill in a document's tables. Each cell keeps its unit and its number of decimals."""

    def update_row(row: re.Match[str]) -> str:
        label, cells = row.groups()
        numbers = measurements.get(label)
        if not numbers:
            raise MissingMeasurementError(f"no command has measured '{label}'")
        cell_count = len(NUMBER_CELL.findall(cells))
        figures = iter((len(numbers), median(numbers), max(numbers))[-cell_count:])

        def format_cell(cell: re.Match[str]) -> str:
            decimals = len(cell[1] or "")
            return f"{next(figures):.{decimals}f}"

        return f"| {label}{NUMBER_CELL.sub(format_cell, cells)} |"

    return TABLE_ROW.sub(update_row, text)


def run_measurement(command: str) -> Iterator[tuple[str, float]]:
    """Run a command in its own namespaces, and yield each label and number that it prints.

    Raise `CalledProcessError` if the command fails or pytest skips a test.
    """
    argv = ["sh", "tests/own_machine.sh", "sh", "-c", command]
    line = ""
    with subprocess.Popen(argv, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            if match := MEASUREMENT_LINE.match(line):
                yield match[1], float(match[2])
    if process.returncode or " skipped" in line:  # The last line is pytest's summary.
        raise subprocess.CalledProcessError(process.returncode, command)


def measure_all() -> Measurements:
    """Run all commands on the page, and return their measurements."""
    measurements: dict[str, list[float]] = {}
    for command in COMMAND.findall(MEASUREMENTS_PAGE.read_text("utf-8")):
        for label, number in run_measurement(command):
            measurements.setdefault(label, []).append(number)
    return measurements


def save_measurements(measurements: Measurements) -> None:
    """Store the measurements that a table shows, and update the tables and their version."""
    texts = {
        page: update_figures(page.read_text("utf-8"), measurements) for page in PAGES_WITH_FIGURES
    }
    shown_labels = {label for text in texts.values() for label, _ in TABLE_ROW.findall(text)}
    lines = [
        f"{label},{number:.2f}\n"
        for label, numbers in measurements.items()
        if label in shown_labels
        for number in numbers
    ]
    MEASUREMENTS_CSV.write_text("".join(lines), encoding="utf-8")
    for page, text in texts.items():
        page.write_text(VERSION_LABEL.sub(__version__, text), encoding="utf-8")


def main() -> int:
    """Measure all figures again. Return 1 if any could not be measured."""
    subprocess.run([sys.executable, "-m", "tests.lab.prepare"], cwd=CHECKOUT, check=True)
    try:
        save_measurements(measure_all())
    except (subprocess.CalledProcessError, MissingMeasurementError) as error:
        print(f"The figures were not updated: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
