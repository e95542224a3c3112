"""A pytest plugin with which a commit chooses among the cases of tests that have too many.

With `--sample=COMMIT`, these cases run:

- A third of the cases of each simulation, of those that are not `long`.
- A third of the slow cases that are marked `rotating` in each file. With `--rotate-all`, every case
  counts as such.
- Three of the `long` seeds of a test, for each combination of its other parameters.
- As many `long` seeds as `@pytest.mark.sample(count)` says, or all of them for None. In a test
  without seeds, the marker limits the number of `long` cases.
"""

import math
from collections import defaultdict

DEFAULT_SEED_COUNT = 3
SIMULATION_PARAMETERS = {
    "rule",
    "variant",
    "seed",
    "release",
    "pace",
    "calm",
    "rough",
    "fault",
    "how",
    "names",
}
"""The parameter names that make a test in tests/protocol a simulation."""


def pytest_addoption(parser):
    description = "run only a sample of the seeds and parameters, which the hash COMMIT chooses"
    parser.addoption("--sample", metavar="COMMIT", help=description)
    description = "with --sample, run only a third of the cases of every file"
    parser.addoption("--rotate-all", action="store_true", help=description)


def select_cases_for_run(config, cases, step=3):
    """Return all cases or, with `--sample`, one in every `step`. The result is never empty."""
    if not config.option.sample:
        return cases
    offset = int(config.option.sample[:8], 16) % min(step, len(cases))
    return cases[offset::step]


def get_long_case_limit(item):
    """Return how many of the long cases in this one's group may run, or None for all."""
    if marker := item.get_closest_marker("sample"):
        return marker.args[0]
    return DEFAULT_SEED_COUNT if "seed" in item.callspec.params else None


def is_rotating(item):
    """Return whether a case takes turns with others of its file. A quick one is not worth it."""
    is_marked = item.get_closest_marker("rotating") and item.get_closest_marker("slow")
    return is_marked or item.config.option.rotate_all


def group_cases(items):
    """Return the lists of cases from each of which a sample is taken."""
    groups = defaultdict(list)
    for item in items:
        test = item.nodeid.partition("[")[0]
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        is_simulation = test.startswith("tests/protocol/") and SIMULATION_PARAMETERS & {*parameters}
        if item.get_closest_marker("long"):
            variant = repr(parameters | {"seed": None}) if "seed" in parameters else ""
            if parameters:
                groups[test, variant].append(item)
        elif is_simulation:
            groups[test].append(item)
        elif is_rotating(item):
            groups[item.path].append(item)
    return groups.values()


def pytest_collection_modifyitems(config, items):
    """Deselect the cases outside the sample."""
    if not config.option.sample:
        return
    unwanted = set()
    for cases in group_cases(items):
        chosen = cases
        if not cases[0].get_closest_marker("long"):
            chosen = select_cases_for_run(config, cases)
        elif limit := get_long_case_limit(cases[0]):
            chosen = select_cases_for_run(config, cases, math.ceil(len(cases) / limit))
        unwanted |= {*cases} - {*chosen}
    config.hook.pytest_deselected(items=list(unwanted))
    items[:] = [item for item in items if item not in unwanted]
