"""Run the commands of docs/tutorial.md as a reader would, and compare their output with the page.

Every `sh` block of the page is a step. A `text` block directly below a step is that step's output.
"""

import re
import select
import shlex
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass

from tests.docs.support.documents import read_document

AZURE_HEADING = "\n## Run the same cluster on Azure\n"
FILES_HEADING = "\n## Describe your service\n"
START_HEADING = "\n## Start the service in the lab\n"

STEP = re.compile(
    r"(?P<introduction>(?:^.+\n)+)\n"
    r"```sh\n(?P<commands>(?s:.*?))^```\n"
    r"(?:\n```text\n(?P<output>(?s:.*?))^```\n)?",
    re.MULTILINE,
)
EXIT_CODE = re.compile(r"exits\s+with\s+code\s+(\d)")
OMISSION = "..."
STEP_TIMEOUT_SECONDS = 900

VOLATILE_PARTS = {
    r"\S*/active-passive ": "PROGRAM ",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": "TIME",
    r"\b\d+(\.\d+)? s\b": "DURATION",
    r"\b(cluster)?[0-9a-f]{8,}\b": "ID",  # A hash, an election term or a storage account.
    r"\b(127\.\d+|192\.0)\.\d+\.\d+\b": "AZURE_ADDRESS",
    r"(?<= )\d+\.\d+\.\d+(?= )": "VERSION",
    r"\d+ % full": "USAGE",
    r"\(L4\w+\)": "(PROBE_ERROR)",
    r"─+": "─",  # The width of a table depends on its contents.
    r"(\[y/N\]:) y |(everything in it:) counter ": r"\1\2 ",  # Only a terminal echoes an answer.
}
"""Replacements for the parts of an output that differ between runs or between computers."""

PROGRAM = f"""\
#!{sys.executable}
import sys
from deploy.__main__ import main
sys.exit(main())
"""
"""The `active-passive` command, for an environment that has the checkout in PYTHONPATH."""


@dataclass(frozen=True)
class Step:
    """A block of commands, with the output and the exit code that the page promises."""

    commands: str
    output: str
    exit_code: int


def list_steps(start="", end=""):
    """Return the steps between two headings. The defaults are the page's start and end."""
    text = read_document("docs/tutorial.md")
    part = text[text.index(start) : text.index(end) if end else None]
    steps = []
    for match in STEP.finditer(part):
        exit_code = EXIT_CODE.search(match["introduction"])
        steps.append(
            Step(match["commands"], match["output"] or "", int(exit_code[1]) if exit_code else 0)
        )
    assert len(steps) == part.count("```sh\n")
    assert sum(bool(step.output) for step in steps) == part.count("```text\n")
    return steps


def normalize(output):
    """Return the words of an output on one line, with the volatile parts masked."""
    text = "".join(f"{word} " for word in output.split())
    for pattern, replacement in VOLATILE_PARTS.items():
        text = re.sub(pattern, replacement, text)
    return text


def matches_output(shown, actual):
    """Return whether the page shows the actual output. A line `...` stands for any text."""
    parts = re.split(rf"^ *{re.escape(OMISSION)}$", shown, flags=re.MULTILINE)
    pattern = "(?:.* )?".join(re.escape(normalize(part)) for part in parts)
    return re.fullmatch(pattern, normalize(actual)) is not None


def write_program(path, content):
    """Write an executable file, and create its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
    path.chmod(0o755)


class Shell:
    """The reader's shell, which keeps its directory and its variables from step to step."""

    def __init__(self, process, log_dir):
        self.process = process
        self.log_dir = log_dir
        self.step_count = 0
        self.differences = []

    def run(self, step):
        """Run a step, assert its exit code, and record any difference from the shown output."""
        self.step_count += 1
        script = self.log_dir / f"{self.step_count:02}.sh"
        log = script.with_suffix(".log")
        script.write_text(step.commands)
        self.process.stdin.write(
            f"code=0; . {shlex.quote(str(script))} </dev/null >{shlex.quote(str(log))} 2>&1\n"
            "echo $code\n"
        )
        self.process.stdin.flush()
        has_ended, _, _ = select.select([self.process.stdout], [], [], STEP_TIMEOUT_SECONDS)
        output = log.read_text()
        assert has_ended, f"timed out:\n{step.commands}{output}"
        assert int(self.process.stdout.readline()) == step.exit_code, step.commands + output
        if not matches_output(step.output, output):
            self.differences.append(
                f"{step.commands}--- The page shows:\n{step.output}--- The output is:\n{output}"
            )


@contextmanager
def open_shell(directory, environment, log_dir):
    """Yield a `Shell`, and assert afterwards that the page shows the output of all its steps."""
    log_dir.mkdir()
    with subprocess.Popen(
        ["bash"],
        cwd=directory,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        # A step fails if any of its commands fails, not only the last one.
        process.stdin.write("trap 'code=$?' ERR\n")
        shell = Shell(process, log_dir)
        try:
            yield shell
        finally:
            process.kill()
    assert not shell.differences, "\n".join(shell.differences)
