"""Run the long tests that have not yet passed on this commit, and summarize all results.

    sh tests/run.sh --long [OPTION...] [PATH...]

Each test file is a part, with its own pytest process, namespaces and log. Every result is saved at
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
from pathlib import Path

CACHE_DIR = Path("~/.cache/azure-active-passive-cluster/long")
RESULTS_VARIABLE = "LONG_RUN_RESULTS"
PYTEST = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-m", "long")
COLLECT_SECONDS = 1800
HUNG_TEST_SECONDS = 3 * 3600  # The slowest test takes about an hour.

PASSED = "passed"
FAILED = "failed"
SKIPPED = "skipped"
UNFINISHED = "did not finish"
NOT_RUN = "did not run"


# ---- The plugin


def save_result(test, outcome, reason=""):
    with Path(os.environ[RESULTS_VARIABLE]).open("a", encoding="utf-8") as file:
        file.write(json.dumps({"test": test, "outcome": outcome, "reason": reason}) + "\n")


reports_by_test = defaultdict(list)


def pytest_runtest_logstart(nodeid):
    save_result(nodeid, UNFINISHED)


def pytest_runtest_logreport(report):
    reports_by_test[report.nodeid].append(report)
    if report.failed:  # An interrupted pytest would never print this.
        print(f"\n{report.longreprtext}\n{report.capstdout}", flush=True)


def pytest_runtest_logfinish(nodeid):
    """Save the result only now, because fixtures assert the guarantee in their teardown."""
    reports = reports_by_test.pop(nodeid)
    skips = [report for report in reports if report.skipped and not hasattr(report, "wasxfail")]
    if any(report.failed for report in reports):
        save_result(nodeid, FAILED)
    elif skips:
        _file, _line, reason = skips[0].longrepr
        save_result(nodeid, SKIPPED, reason.removeprefix("Skipped: ").partition("\n")[0])
    else:
        save_result(nodeid, PASSED)


# ---- The command


def read_results(directory):
    """Return the latest outcome of each test that has started, with the reason for a skip."""
    file = directory / "results.jsonl"
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else ()
    results = map(json.loads, lines)
    return {result["test"]: (result["outcome"], result["reason"]) for result in results}


def collect_tests(paths):
    """Return the IDs of the long tests in the given paths. Exit if pytest cannot collect them."""
    command = [*PYTEST, "--collect-only", "--quiet", *paths]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=COLLECT_SECONDS, check=False
    )
    if result.returncode:
        print(f"{result.stdout}{result.stderr}Could not collect any long tests.", file=sys.stderr)
        sys.exit(2)
    return result.stdout.partition("\n\n")[0].splitlines()


def plan_parts(tests, results):
    """Return the file and the tests of each part. Repetitions come after all first attempts."""
    first_attempts = defaultdict(list)
    repetitions = defaultdict(list)
    for test in tests:
        file = test.partition("::")[0]
        if test not in results:
            first_attempts[file].append(test)
        elif results[test][0] != PASSED:
            repetitions[file].append(test)
    return [*first_attempts.items(), *repetitions.items()]


def start_part(file, tests, directory, isolation):
    """Start pytest for some tests of one file, and append its output to that file's log."""
    log = directory / Path(file.replace("/", "-")).with_suffix(".log")
    print(f"{time.strftime('%H:%M')} Starting {len(tests)} of the tests in {file}.", flush=True)
    options = ["-p", "tests.long_run", "--verbose", "--tb=short", "--show-capture=no"]
    options += ["-o", f"faulthandler_timeout={HUNG_TEST_SECONDS}"]
    options += ["-o", "faulthandler_exit_on_timeout=true"]
    with log.open("a") as output:
        return subprocess.Popen(
            [*isolation, *PYTEST, *options, *tests],
            env=os.environ | {RESULTS_VARIABLE: str(directory / "results.jsonl")},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C would make the running tests fail.
        )


def run_parts(parts, directory, workers, isolation):
    """Run the parts, at most `workers` at a time. End those that are running at an interruption."""
    waiting = list(parts)
    running = []
    try:
        while waiting or running:
            if waiting and len(running) < workers:
                running.append(start_part(*waiting.pop(0), directory, isolation))
            time.sleep(0.1)
            running = [process for process in running if process.poll() is None]
    finally:
        for process in running:
            process.terminate()
            process.wait(timeout=60)


def print_summary(tests, directory):
    """Name each test that has not passed, and return the number of tests by outcome."""
    results = read_results(directory)
    counts = Counter()
    for test in tests:
        outcome, reason = results.get(test, (NOT_RUN, ""))
        counts[outcome] += 1
        if outcome != PASSED:
            print(f"{outcome}: {test}" + (f" ({reason})" if reason else ""))
    totals = ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
    print(f"{len(tests)} long tests: {totals}. The logs are in {directory}.")
    return counts


def find_default_directory():
    """Return the directory for the results of the current commit."""
    command = ["git", "-c", "safe.directory=*", "describe", "--always", "--dirty"]
    commit = subprocess.check_output(command, text=True, timeout=60).strip()
    return CACHE_DIR.expanduser() / commit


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
    tests = collect_tests(options.paths)
    if not options.summary:
        directory.mkdir(parents=True, exist_ok=True)
        parts = plan_parts(tests, read_results(directory))
        try:
            run_parts(parts, directory, options.workers, isolation)
        except KeyboardInterrupt:
            print("\nInterrupted. Repeat the command to continue.")
    counts = print_summary(tests, directory)
    return 0 if counts.keys() <= {PASSED, SKIPPED} else 1


if __name__ == "__main__":
    # Without root, the tests that would need their own namespaces are skipped.
    sys.exit(main(sys.argv[1:], ("sh", "tests/own_machine.sh") if os.geteuid() == 0 else ()))
