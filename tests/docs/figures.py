"""The measured figures of the manual: runs what docs/measurements.md names, and writes its tables.

    sudo .venv/bin/python -m tests.docs.figures              # some hours; best on a quiet machine
    sudo .venv/bin/python -m tests.docs.figures PostgreSQL   # the commands of that section alone

Each command prints what it measures as `WHAT,NUMBER`, and these lines go to docs/measurements.csv.
A row of a table begins with such a WHAT, here and in the README. Its cells are the median and the
greatest of the numbers, and before them how many there are; or the greatest alone.
"""

import csv
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median

from agent import __version__

CHECKOUT = Path(__file__).parents[2]
VALUES, PAGE = CHECKOUT / "docs/measurements.csv", CHECKOUT / "docs/measurements.md"
WITH_FIGURES = (PAGE, CHECKOUT / "README.md")

COMMAND = re.compile(r"^    (.+)", re.MULTILINE)
LINE = re.compile(r"^\.*([^,.][^,]*),([0-9]+\.[0-9]+)$")  # pytest puts dots before it
ROW = re.compile(r"^\| ([^|]+)((?: \| [0-9.]+[^|]*)+) \|$", re.MULTILINE)
CELL = re.compile(r"(?<=\| )[0-9]+(?:\.([0-9]+))?")
VERSION = re.compile(r"^Version .*?\.(?= )", re.MULTILINE)

Values = Mapping[str, list[float]]


def read_values() -> dict[str, list[float]]:
    """What was measured -> each number."""
    values = dict[str, list[float]]()
    with VALUES.open(encoding="utf-8", newline="") as file:
        for what, number in csv.reader(file):
            values.setdefault(what, []).append(float(number))
    return values


def with_figures(text: str, values: Values) -> str:
    """A document with these figures in its tables. Each cell keeps its unit and its decimals."""

    def row(found: re.Match[str]) -> str:
        numbers = values.get(found[1])
        if not numbers:
            return found[0]
        cells = CELL.findall(found[2])
        figures = iter((len(numbers), median(numbers), max(numbers))[-len(cells) :])
        shown = CELL.sub(lambda cell: f"{next(figures):.{len(cell[1] or '')}f}", found[2])
        return f"| {found[1]}{shown} |"

    return ROW.sub(row, text)


def measured(command: str) -> Iterator[tuple[str, float]]:
    """Run a command, on a machine of its own. Raises `CalledProcessError` if it proves nothing."""
    own, line = ["sh", "tests/own_machine.sh", "sh", "-c", command], ""
    with subprocess.Popen(own, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True) as running:
        for line in running.stdout or ():
            print(line, end="", flush=True)
            if found := LINE.match(line):
                yield found[1], float(found[2])
    if running.returncode or " skipped" in line:  # the last one, of pytest
        raise subprocess.CalledProcessError(running.returncode, command)


def write(values: Values) -> None:
    """All numbers that a row shows, and the rows."""
    rows = {row[0] for page in WITH_FIGURES for row in ROW.findall(page.read_text("utf-8"))}
    shown = [what for what in values if what in rows]
    lines = [f"{what},{number:.2f}\n" for what in shown for number in values[what]]
    VALUES.write_text("".join(lines), encoding="utf-8")
    for page in WITH_FIGURES:
        page.write_text(with_figures(page.read_text("utf-8"), values), encoding="utf-8")


def main() -> int:
    """Measure the sections that the command line names, or all; 1 if a command failed."""
    subprocess.run([sys.executable, "-m", "tests.lab.prepare", "long"], cwd=CHECKOUT, check=True)
    failed, values = False, read_values()
    for section in PAGE.read_text("utf-8").split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        if heading not in (sys.argv[1:] or [heading]):
            continue
        found = dict[str, list[float]]()
        try:
            for command in COMMAND.findall(section):
                for what, number in measured(command):
                    found.setdefault(what, []).append(number)
        except subprocess.CalledProcessError as error:
            print(f"{heading} keeps its figures: {error}", file=sys.stderr)
            failed = True
            continue
        values |= found
        text = PAGE.read_text("utf-8")
        PAGE.write_text(text.replace(section, VERSION.sub(f"Version {__version__}.", section)))
        write(values)
    return failed


if __name__ == "__main__":
    sys.exit(main())
