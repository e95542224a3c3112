"""Run the long tests that have not yet passed on this commit, and summarize all results.

    sh tests/run.sh --long [OPTION...] [PATH...]

The commit chooses among seeds and parameters, as tests/support/sampling.py describes. The tests are
divided into parts, each with its own pytest process, namespaces and log. Every result is saved at
once, so an interruption costs only the tests that were running. Each part loads this module as the
plugin that saves them.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter, defaultdict
from itertools import chain, groupby
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import pytest

CACHE_DIR = Path("~/.cache/azure-active-passive-cluster/long")
RESULTS_VARIABLE = "LONG_RUN_RESULTS"
PYTEST = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider")
COLLECT_SECONDS = 1800
HUNG_TEST_SECONDS = 2 * 3600
SLOW_FILE_MINUTES = 5
PARTS_PER_WORKER = 4  # Smaller parts would balance the workers better, but share fewer labs.

PASSED = "passed"
FAILED = "failed"
SKIPPED = "skipped"
UNFINISHED = "did not finish"
NOT_RUN = "did not run"


# The kernel shares processor time between sessions, so the part's autogroup is niced as well.
LOWER_PRIORITY_SCRIPT = '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$@"'


class Group(NamedTuple):
    """Tests of one kind, which have their own workers."""

    markers: str
    assumed_seconds: float  # The duration of a test that has never passed on this machine.
    command_prefix: tuple[str, ...] = ()


SIMULATIONS = Group("long and simulation", 5, ("sh", "-c", LOWER_PRIORITY_SCRIPT, "sh"))
OTHER_TESTS = Group("long and not simulation and not lab and not vm", 20)
LABS = Group("long and lab and not vm", 120)
VIRTUAL_MACHINES = Group("long and vm", 300)


class Result(NamedTuple):
    """A line of results.jsonl."""

    test: str
    outcome: str
    reason: str = ""
    seconds: float = 0


# ---- The plugin


def save_result(result):
    with Path(os.environ[RESULTS_VARIABLE]).open("a", encoding="utf-8") as file:
        file.write(json.dumps(result._asdict()) + "\n")


reports_by_test = defaultdict(list)


def pytest_runtest_logstart(nodeid):
    save_result(Result(nodeid, UNFINISHED))


def pytest_runtest_logreport(report):
    reports_by_test[report.nodeid].append(report)
    if report.failed:  # An interrupted pytest would never print this.
        print(f"\n{report.longreprtext}\n{report.capstdout}", flush=True)


def pytest_runtest_logfinish(nodeid):
    """Save the result only now, because fixtures assert the guarantee in their teardown."""
    reports = reports_by_test.pop(nodeid)
    seconds = round(sum(report.duration for report in reports), 2)
    skips = [report for report in reports if report.skipped]
    if any(report.failed for report in reports):
        save_result(Result(nodeid, FAILED, seconds=seconds))
    elif skips:
        _file, _line, message = skips[0].longrepr
        reason = message.removeprefix("Skipped: ").partition("\n")[0]
        save_result(Result(nodeid, SKIPPED, reason, seconds))
    else:
        save_result(Result(nodeid, PASSED, seconds=seconds))


# ---- The command


def read_results(directory):
    """Return the latest result of each test that has started."""
    file = directory / "results.jsonl"
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else ()
    results = [Result(**json.loads(line)) for line in lines]
    return {result.test: result for result in results}


def get_file(test):
    return test.partition("::")[0]


def get_function(test):
    return test.partition("[")[0]


def read_durations(directory):
    """Return the mean duration of each test function's cases, in this run and the cached ones."""
    durations = defaultdict(list)
    for run_directory in {directory, *CACHE_DIR.expanduser().glob("*")}:
        for result in read_results(run_directory).values():
            if result.outcome == PASSED and result.seconds:
                durations[get_function(result.test)].append(result.seconds)
    return {function: mean(seconds) for function, seconds in durations.items()}


def collect_tests(group, paths, commit):
    """Return the IDs of a group's tests in the given paths. Exit if pytest cannot collect them."""
    options = ["-m", group.markers, f"--sample={commit}", "--collect-only", "--quiet"]
    command = [*PYTEST, *options, *paths]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=COLLECT_SECONDS, check=False
    )
    if result.returncode == pytest.ExitCode.NO_TESTS_COLLECTED:
        return []
    if result.returncode:
        print(f"{result.stdout}{result.stderr}Could not collect the long tests.", file=sys.stderr)
        sys.exit(2)
    return result.stdout.partition("\n\n")[0].splitlines()


def plan_parts(seconds_by_test, workers):
    """Return lists of tests, each from one file. The longest is first, so workers end together."""

    def add_seconds(tests):
        return sum(seconds_by_test[test] for test in tests)

    limit_seconds = add_seconds(seconds_by_test) / (workers * PARTS_PER_WORKER)
    parts = []
    for _file, tests in groupby(sorted(seconds_by_test, key=get_file), get_file):
        parts.append([])
        for test in tests:
            if workers > 1 and add_seconds(parts[-1]) >= limit_seconds:
                parts.append([])
            parts[-1].append(test)
    return sorted(parts, key=add_seconds, reverse=True)


def start_part(tests, directory, command_prefix):
    """Start pytest for some tests of one file, with its output in a new log."""
    file = get_file(tests[0])
    name = file.removesuffix(".py").replace("/", "-")
    number = len(list(directory.glob(f"{name}.*.log"))) + 1
    log = directory / f"{name}.{number}.log"
    print(f"{time.strftime('%H:%M')} Starting {len(tests)} of the tests in {file}.", flush=True)
    options = ["-p", "tests.long_run", "--verbose", "--tb=short", "--show-capture=no"]
    options += ["-o", f"faulthandler_timeout={HUNG_TEST_SECONDS}"]
    options += ["-o", "faulthandler_exit_on_timeout=true"]
    with log.open("a") as output:
        return subprocess.Popen(
            [*command_prefix, *PYTEST, "-m", "long", *options, *tests],
            env=os.environ | {RESULTS_VARIABLE: str(directory / "results.jsonl")},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C would make the running tests fail.
        )


def run_parts(parts_by_group, directory, workers, isolation):
    """Run at most `workers` parts of each group at a time. End them at an interruption."""
    waiting = {group: list(parts) for group, parts in parts_by_group.items()}
    running = {}  # The group of each process.
    try:
        while any(waiting.values()) or running:
            for group, parts in waiting.items():
                if parts and Counter(running.values())[group] < workers:
                    command_prefix = (*group.command_prefix, *isolation)
                    running[start_part(parts.pop(0), directory, command_prefix)] = group
            time.sleep(0.1)
            running = {process: running[process] for process in running if process.poll() is None}
    finally:
        for process in running:
            process.terminate()
            process.wait(timeout=60)


def run_groups(tests_by_group, directory, max_workers, isolation):
    """Run the tests that have not passed. Repetitions come after all first attempts."""
    results = read_results(directory)
    durations = read_durations(directory)

    def run_together(groups, wanted, workers):
        parts_by_group = {}
        for group in groups:
            seconds_by_test = {
                test: durations.get(get_function(test), group.assumed_seconds)
                for test in tests_by_group[group]
                if test in wanted
            }
            parts_by_group[group] = plan_parts(seconds_by_test, workers)
        run_parts(parts_by_group, directory, workers, isolation)

    first_attempts = set(chain(*tests_by_group.values())) - results.keys()
    repetitions = {test for test, result in results.items() if result.outcome != PASSED}
    for wanted in (first_attempts, repetitions):
        # Labs mostly wait, which leaves time for the simulations. Emulated VMs leave none.
        run_together([SIMULATIONS, LABS], wanted, max_workers)
        # These have real timeouts, which would expire at a low priority beside the labs.
        run_together([OTHER_TESTS], wanted, max_workers)
        run_together([VIRTUAL_MACHINES], wanted, workers=1)


def print_summary(tests, directory):
    """Name the slow files and each test that has not passed. Return the counts by outcome."""
    saved = read_results(directory)
    results = [saved.get(test, Result(test, NOT_RUN)) for test in tests]
    minutes_by_file = Counter()
    for result in results:
        minutes_by_file[get_file(result.test)] += result.seconds / 60
    for file, minutes in minutes_by_file.most_common():
        if minutes >= SLOW_FILE_MINUTES:
            print(f"{minutes:.0f} minutes: {file}")
    for test, outcome, reason, _seconds in results:
        if outcome != PASSED:
            print(f"{outcome}: {test}" + (f" ({reason})" if reason else ""))
    counts = Counter(result.outcome for result in results)
    totals = ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
    print(
        f"{len(tests)} long tests: {totals}. Their durations add up to"
        f" {minutes_by_file.total():.0f} minutes. The logs are in {directory}."
    )
    return counts


def run_git(*arguments):
    command = ["git", "-c", "safe.directory=*", *arguments]
    return subprocess.check_output(command, text=True, timeout=60).strip()


def find_default_directory():
    """Return the directory for the results of the current commit."""
    return CACHE_DIR.expanduser() / run_git("describe", "--always", "--dirty")


def pin_sample_commit(directory):
    """Return the commit that began these results. A later one would choose other cases."""
    file = directory / "commit"
    if not file.exists():
        directory.mkdir(parents=True, exist_ok=True)
        file.write_text(run_git("rev-parse", "HEAD"), encoding="utf-8")
    return file.read_text(encoding="utf-8").strip()


def main(argv, isolation):
    """Run the command. Return 0 if each test has passed or was skipped, and 1 otherwise."""
    parser = argparse.ArgumentParser("sh tests/run.sh --long", description=__doc__.split("\n")[0])
    parser.add_argument("paths", nargs="*", metavar="PATH", help="default: all long tests")
    parser.add_argument("--summary", action="store_true", help="only print the results so far")
    parser.add_argument("--workers", type=int, choices=range(1, 9), default=2, help="default: 2")
    parser.add_argument(
        "--results", type=Path, metavar="DIRECTORY", help=f"default: {CACHE_DIR}/COMMIT"
    )
    options = parser.parse_args(argv)
    directory = (options.results or find_default_directory()).absolute()
    commit = pin_sample_commit(directory)
    groups = (SIMULATIONS, LABS, OTHER_TESTS, VIRTUAL_MACHINES)
    tests_by_group = {group: collect_tests(group, options.paths, commit) for group in groups}
    tests = list(chain(*tests_by_group.values()))
    if not tests:
        parser.error("these paths have no long tests")
    if not options.summary:
        try:
            run_groups(tests_by_group, directory, options.workers, isolation)
        except KeyboardInterrupt:
            print("\nInterrupted. Repeat the command to continue.")
    counts = print_summary(tests, directory)
    return 0 if counts.keys() <= {PASSED, SKIPPED} else 1


if __name__ == "__main__":
    # Without root, the tests that would need their own namespaces are skipped.
    sys.exit(main(sys.argv[1:], ("sh", "tests/own_machine.sh") if os.geteuid() == 0 else ()))
