"""Measure what a large build costs the command and a node, and print a table for the manual.

    python -m tests.deploy.measure_builds [BUILD...]

The command is the real one, and writes to a directory site. The nodes are stand-ins that run the
real download and installation. The baseline is `tar -c | sha256sum` on the same input.
"""

import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.docs.support.documents import CHECKOUT
from tests.support.routes import CLUSTER, make_nodes, open_network

MB = 1 << 20
BUILDS = {
    "25 MB in one file": (25 * MB, 1),
    "250 MB in one file": (250 * MB, 1),
    "20 MB in 2,000 files": (20 * MB, 2_000),
    "200 MB in 20,000 files": (200 * MB, 20_000),
    "1 GiB in 100,000 files": (1023 * MB, 99_990),  # The example's own files count too.
}
ADDRESSES = {"db-a": "127.40.0.11", "db-b": "127.40.0.12", "db-c": "127.40.0.13"}
KEPT_VERSIONS = 20
# The kernel counts the memory of a forking process for its child, so a small one does the forking.
LAUNCHER = """
import os, sys
pid = os.fork()
if pid == 0:
    os.dup2(2, 1)
    os.execvp(sys.argv[1], sys.argv[1:])
_, status, usage = os.wait4(pid, 0)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss >> 10)
sys.exit(status != 0)
"""


class Cost(NamedTuple):
    """The processor time of a command with its children, and the memory of the largest one."""

    cpu_seconds: float
    memory_mb: int


def measure(command, directory, environment):
    result = subprocess.run(
        [sys.executable, "-c", LAUNCHER, *command],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=1800,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    seconds, memory_mb = result.stdout.split()
    return Cost(float(seconds), int(memory_mb))


def write_build(directory, size_bytes, count, seed):
    """Write random files, with paths as long as those in node_modules."""
    draw = random.Random(seed)
    for number in range(count):
        path = directory / f"node_modules/package-{number // 50}/lib/{number % 5}/file-{number}.js"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(draw.randbytes(size_bytes // count))


def measure_installation(node):
    """Install the published version, and return the memory of the largest process."""
    node.prepare_setup(is_first_boot=False)
    environment = os.environ | {"no_proxy": "*"}
    steps = map(node.build_setup_command, ("download", "install"))
    return max(measure(step, CHECKOUT, environment).memory_mb for step in steps)


def count_copies(node, size_bytes):
    """Return how many times a node holds the build."""
    paths = filter(Path.is_file, Path(node.paths.root).rglob("*"))
    return sum(path.stat().st_size for path in paths) / size_bytes


def time_drain(operator):
    """Return the median seconds of a `drain` or `undrain`."""
    durations = []
    for command in ("drain", "undrain") * 3:
        started_at = time.monotonic()
        arguments = ["active-passive", command, "db-c", "--cluster", CLUSTER]
        measure(arguments, operator.project, operator.environment)
        durations.append(time.monotonic() - started_at)
    return median(durations)


def measure_build(network, size_bytes, count):
    """Publish a build and then a changed one, and return the cells of its row."""
    ann = network.add_computer("ann")

    def run(line):
        return measure(["sh", "-c", line], ann.project, ann.environment)

    run("active-passive init mariadb")
    ann.set(name=CLUSTER, web_site=network.web_site, **network.settings)
    ann.write_nodes(make_nodes(ADDRESSES))
    for name in ADDRESSES:
        run(f"active-passive user-data {name} > {name}.yaml")
    with (ann.project / "cluster.toml").open("a") as config:
        config.write('"/opt/ledger" = "dist"\n')

    baselines = []
    publications = []
    node_memory_mb = 0
    for seed in range(2):
        write_build(ann.project / "dist", size_bytes, count, seed)
        baselines.append(run("tar -c dist | sha256sum").cpu_seconds)
        publications.append(run(f"active-passive publish --to {network.served.path}"))
        for name in ADDRESSES.keys() - network.nodes.keys():
            network.boot(name, ADDRESSES[name], ann.read(f"{name}.yaml"))
        node_memory_mb = max(node_memory_mb, measure_installation(network.nodes["db-a"]))

    run("active-passive recover 127.40.0.11 --load-balancer 127.40.0.11")
    versions = network.served.path / "bootstrap/application"
    current = versions / network.read_release().application.version
    for version in set(versions.iterdir()) - {current}:
        shutil.rmtree(version)
    with_one_version = time_drain(ann)
    for number in range(1, KEPT_VERSIONS):
        shutil.copytree(current, versions / f"{number:08x}", copy_function=os.link)
    cpu_seconds = median(cost.cpu_seconds for cost in publications)
    return (
        f"{median(baselines):.2f} s",
        f"{cpu_seconds:.1f} s",
        f"{cpu_seconds / median(baselines):.1f}",
        f"{max(cost.memory_mb for cost in publications)} MB",
        f"{node_memory_mb} MB",
        f"{count_copies(network.nodes['db-a'], size_bytes):.1f}",
        f"{time_drain(ann) / with_one_version:.1f}",
    )


def main():
    print("| Build | Baseline | CPU | Ratio | Memory | On a node | Copies | `drain` |")
    for name in sys.argv[1:] or BUILDS:
        with tempfile.TemporaryDirectory() as directory, open_network(Path(directory)) as network:
            print(f"| {name} | {' | '.join(measure_build(network, *BUILDS[name]))} |", flush=True)


if __name__ == "__main__":
    main()
