"""Compare the CPU time of idle agents beside a small service, and beside one of 20,000 files.

    python -m tests.lab.measure_idle_build

Needs root. All files are touched once after their installation, as `chown -R` would.
"""

import tempfile
import time
from pathlib import Path
from statistics import mean

from tests.deploy.measure_builds import BUILDS, write_build
from tests.lab.measure import measure_cpu_use
from tests.lab.support.cluster import run_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree

PROJECT = {
    "cluster.toml": '[service]\nunits = ["idle"]\nfiles = { "/opt/idle" = "dist" }\n',
    "idle.service": "[Service]\nExecStart=/bin/sleep infinity\n",
}
SCAN_SECONDS = 90  # The agent looks for edited files once a minute.


def measure_idle_agents(size_bytes, count):
    """Return the mean CPU seconds that a node's agent uses in 20 s."""
    with tempfile.TemporaryDirectory() as directory:
        write_tree(Path(directory), PROJECT)
        write_build(Path(directory, "dist"), size_bytes, count, seed=1)
        lab = ServiceLab(Path(directory))
        try:
            with lab.run():
                for name in lab.nodes:
                    lab.shell(name, "chown", "-R", "root", "/opt/idle")
                time.sleep(SCAN_SECONDS)
            return mean(value for label, value in measure_cpu_use(lab) if "node:" in label)
        finally:
            run_lab("down")


def main():
    small = measure_idle_agents(1000, 1)
    large = measure_idle_agents(*BUILDS["200 MB in 20,000 files"])
    print(f"CPU time in 20 s: {small:.3f} s and {large:.3f} s, a ratio of {large / small:.2f}")


if __name__ == "__main__":
    main()
