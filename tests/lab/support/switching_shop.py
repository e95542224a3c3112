"""The shop example, with builds that name themselves, for the tests of deploys in place."""

import json
from contextlib import suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from tests.lab.support import applications
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.service_lab import ROLLOUT_SECONDS, ServiceLab, run_slow_command

MANY_PARTS_PACKAGES = ("postgresql", "nginx", "python3-psycopg2", "php-fpm", "cron")
CRASHES = ("import psycopg2", "import no_such_module")
ANSWERS_500 = ("send_response(200)", "send_response(500)")
EXITS_LATER = (
    "    server.serve_forever()",
    "    __import__('threading').Timer(15, os._exit, [1]).start()\n    server.serve_forever()",
)


def fetch(port, path="/"):
    """Return the response of the load balancer, or None if there is no good one."""
    with suppress(OSError):
        url = f"http://{LOAD_BALANCER_IP}:{port}{path}"
        with build_opener(ProxyHandler({})).open(url, timeout=10) as response:
            return response.headers["X-Build"] or response.read().decode().strip()
    return None


class SwitchingShop(ServiceLab):
    """A lab of the shop, whose responses have the build's name in a header."""

    def __init__(self, tmp_path, monkeypatch, suite=""):
        monkeypatch.chdir(applications.copy_example("shop", tmp_path))
        super().__init__(Path.cwd(), suite)
        self.program = Path("shop.py").read_text()
        self.migration = Path("migrate.sql").read_text()
        self.client = applications.Client("shop")
        self.write_build("first")

    def write_build(self, name, fault=("", ""), sql=""):
        """Change the code. `fault` is a replacement in it, and `sql` runs at each start."""
        assert fault[0] in self.program
        header = f'self.send_header("X-Build", "{name}")\n        self.end_headers()'
        text = self.program.replace("self.end_headers()", header).replace(*fault)
        Path("shop.py").write_text(text)
        Path("migrate.sql").write_text(self.migration + sql)
        Path("VERSION").write_text(f"{name}\n")

    def command(self, name, *arguments, code=0):
        return run_slow_command(name, f"--cluster={LAB_STATE_DIR}", *arguments, code=code)

    def finish_publishing(self, process, code):
        output, _ = process.communicate(timeout=ROLLOUT_SECONDS)
        print(output, flush=True)
        assert process.returncode == code, output
        return output

    def wait_for_phase_of_switch(self, phase, name="node1"):
        """Wait until the node's open order has reached a phase."""
        script = "cat /etc/bootstrap/switch.json; echo; cat /run/bootstrap/switch.json"

        def has_reached():
            with suppress(AssertionError, ValueError):
                order, report = map(json.loads, self.shell(name, "sh", "-c", script).splitlines())
                is_current = report["order"] == f"{order['attempt']} {order['term']}"
                is_wanted = order["version"].split()[0] == Path("VERSION").read_text().strip()
                return is_current and is_wanted and report["phase"] == phase
            return False

        self.wait_for(f"the switch is {phase}", has_reached, SLOW_SECONDS)

    def identify_database(self, name="node1"):
        """Return what changes when PostgreSQL restarts."""
        return self.shell(name, "sh", "-c", "head -n 3 /var/lib/postgresql/*/main/postmaster.pid")

    def has_only_build(self, name, build):
        """Return whether a node has a build, calls it proven, and has no switch to finish."""
        status = self.fetch_status(name)
        config_dir = self.get_root(name) / "etc/bootstrap"
        return (
            (status.get("application") or "").startswith(f"{build} ")
            and f'"{build}"' in (self.get_root(name) / "opt/shop/shop.py").read_text()
            and not any((config_dir / each).exists() for each in ("switch.journal", "switch.work"))
        )

    def wait_for_build(self, build):
        """Wait until all nodes have a build, and node1 serves with it."""
        for name in self.nodes:
            self.wait_for(f"{build} on {name}", lambda n=name: self.has_only_build(n, build), 300)
        self.fail_back()
        self.wait_for(f"{build} serves", lambda: fetch(8080, "/latest") == build, SLOW_SECONDS)
