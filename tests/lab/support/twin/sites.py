"""The two sites that run a service: a cluster, and its twin, which is one plain server.

Both keep the service's directories on a small tmpfs, so that an event can fill it.
"""

import shlex
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path

from agent.version.install.units import UNIT_DIR
from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.lab import LAB_STATE_DIR, container, network, node, package_cache, rootfs
from deploy.lab.lab_disk import SHARED_DIR
from deploy.lab.lab_mounts import mount_lab_memory, mount_overlay
from deploy.lab.lab_record import require_lab
from deploy.lab.process import run_checked
from deploy.operations.lab.up_and_down import bring_up_lab, resolve_lab_config
from tests.lab.support.cluster import run_and_check
from tests.lab.support.disk_lab import SLOW_SECONDS

DISK_SIZE = "256m"
POLL_SECONDS = 0.5
TWIN = container.Container("twin", f"{network.NAME_PREFIX}twin")
SETUP_DIR = "/etc/bootstrap/setup"  # The examples expect their `setup` files here.
# Some servers wait for a network interface, although this one leads nowhere.
TWIN_NETWORK = """\
link set lo up
link add eth0 type veth peer name eth1
address add 192.0.2.1/24 dev eth0
link set eth0 up
link set eth1 up
"""
INSTALL_PACKAGES = """
echo 'deb [trusted=yes] file:/srv/packages ./' > /etc/apt/lab.list
apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends {packages}
"""


def wait_until(condition, seconds):
    """Poll until `condition` returns true, and return whether that happened in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def run_on(machine, script, seconds=SLOW_SECONDS):
    """Run a script as root on a machine, assert that it succeeds in time, and return its output."""
    command = ["timeout", "--signal=KILL", str(seconds), "sh", "-ec", script]
    return run_and_check(
        container.build_exec_command(machine, command), timeout_seconds=seconds + SLOW_SECONDS
    )


def try_run_on(machine, script, seconds=SLOW_SECONDS):
    """Return the output of a script, or None if it fails, or if the machine is None or off."""
    with suppress(AssertionError, CommandError, subprocess.TimeoutExpired):
        return machine and run_on(machine, script, seconds)
    return None


def mount_small_disk(path):
    path.mkdir(parents=True)
    run_checked(["mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE},mode=755", "none", str(path)])


class Site(ABC):
    """What the events and the client need from both sites."""

    name: str
    disk: Path
    machines: list[container.Container]

    def __init__(self, lab):
        self.lab = lab
        self.directory = lab.config.parent
        self.settings = load_settings(lab.config, {})

    @abstractmethod
    def find_server(self):
        """Return the machine that gets the clients, or None."""

    @abstractmethod
    def power_on(self, machine):
        """Begin to boot a machine."""

    @abstractmethod
    def power_off(self, machine):
        """Cut a machine's power."""

    def wait_for_server(self):
        """Return the machine that gets the clients, as soon as there is one."""
        deadline = time.monotonic() + SLOW_SECONDS
        while not (machine := self.find_server()):
            assert time.monotonic() < deadline, f"{self.name}: no machine gets clients"
            time.sleep(POLL_SECONDS)
        return machine

    def run(self, script):
        """Run a script on the machine that gets the clients."""
        return run_on(self.wait_for_server(), script)

    def shut_down(self, machine):
        # The shutdown may kill systemctl before it has returned.
        try_run_on(machine, "systemctl poweroff")
        assert wait_until(lambda: not machine.is_running, SLOW_SECONDS), f"{machine.name} hangs"

    def restart_service(self):
        """Do what an operator would do about a service that stays down."""
        units = shlex.join(self.settings.service.units)
        for machine in self.machines:  # A passive node skips the start.
            try_run_on(machine, f"systemctl reset-failed; systemctl restart {units}")


class ClusterSite(Site):
    """A lab of three nodes. As with the load balancer, clients go where the probe succeeds."""

    name = "the cluster"
    disk = SHARED_DIR

    def boot(self):
        """Boot the nodes, which then install the service by themselves."""
        mount_lab_memory()
        mount_small_disk(self.disk)
        bring_up_lab(resolve_lab_config(self.lab.config, suite=self.lab.suite))
        self.nodes = {node.get_container(member): member for member in require_lab().plan.nodes}
        self.machines = list(self.nodes)

    def find_server(self):
        active = self.lab.get_active_nodes()
        return next((machine for machine in self.machines if machine.name in active), None)

    def power_on(self, machine):
        node.power_on(self.nodes[machine])

    def power_off(self, machine):
        node.power_off(self.nodes[machine])


class TwinSite(Site):
    """One container with the nodes' image, on which plain systemd runs the service.

    It is installed without the project's installer, whose faults it would otherwise share.
    """

    name = "the twin"
    disk = LAB_STATE_DIR / "twin-disk"

    def __init__(self, lab):
        super().__init__(lab)
        self.machines = [TWIN]
        self.options = ["--boot", "--capability=CAP_NET_ADMIN", "--system-call-filter=@keyring"]

    def find_server(self):
        return TWIN

    def power_on(self, machine):
        container.start_container(machine, *self.options)

    def power_off(self, machine):
        container.stop_container(machine)

    def install(self):
        """Install the service as an administrator would, and boot with its data on the disk."""
        self.create_machine()
        self.power_on(TWIN)
        is_up = "systemctl is-system-running --wait | grep -E 'running|degraded'"
        assert wait_until(lambda: try_run_on(TWIN, is_up), SLOW_SECONDS)
        if names := self.settings.service.packages:
            self.run(INSTALL_PACKAGES.format(packages=shlex.join(names)))
        self.configure_service()
        self.shut_down(TWIN)
        self.move_data_to_disk()
        self.power_on(TWIN)

    def create_machine(self):
        """Create the network and the file system, without the servers that only a node needs."""
        run_checked(["ip", "netns", "add", TWIN.namespace])
        run_checked(["ip", "-netns", TWIN.namespace, "-batch", "-"], stdin_text=TWIN_NETWORK)
        mount_overlay(rootfs.get_cache_path(self.lab.suite), TWIN.directory)
        (TWIN.root / "etc/apt/apt.conf.d/99source").write_text(package_cache.APT_CONFIG)
        (TWIN.root / "etc/cloud/cloud-init.disabled").touch()
        (TWIN.root / "etc/hostname").write_text(f"{TWIN.name}\n")
        (TWIN.root / "etc/systemd/system/multi-user.target.wants/apache2.service").unlink()
        images = TWIN.directory / "images"  # Podman cannot store images on an overlay.
        images.mkdir()
        self.options.append(f"--bind={images}:/var/lib/containers")
        if names := self.settings.service.packages:
            repository = package_cache.get_cache_path(self.lab.suite, names)
            self.options.append(f"--bind-ro={repository}:/srv/packages")

    def configure_service(self):
        """Copy the files and secrets, run the setup script, and enable the units."""
        service = self.settings.service
        shutil.copytree(self.directory, TWIN.root / SETUP_DIR.lstrip("/"))
        own_units = [*self.directory.glob("*.service"), *self.directory.glob("*.timer")]
        files = {f"{UNIT_DIR}/{path.name}": path.name for path in own_units} | dict(service.files)
        lines = [f"cd {SETUP_DIR}"]
        for target, source in files.items():
            mode = 755 if (self.directory / source).read_bytes().startswith(b"#!") else 644
            lines.append(f"install -D --mode={mode} {source} {target}")
        for secret in map(Path, self.settings.secrets):
            lines.append(f"install -D --mode=600 {secret.name} /etc/credstore/{secret.name}")
        for path in own_units:
            lines.append(f"sed -n 's/^User=\\(.*\\)/u \\1 -/p' {path.name} | systemd-sysusers -")
        if self.settings.setup and self.settings.setup[0].endswith(".sh"):
            lines.append(f"sh {Path(self.settings.setup[0]).name}")
        lines.append(f"mkdir -p {shlex.join(service.directories)}")
        for unit in service.units:
            if (self.directory / unit).exists():  # Packages enable their own units.
                lines.append(f"systemctl add-wants multi-user.target {unit}")
        self.run("\n".join(lines))

    def move_data_to_disk(self):
        mount_small_disk(self.disk)
        for number, directory in enumerate(self.settings.service.directories):
            copy = self.disk / str(number)
            run_checked(["cp", "--archive", f"{TWIN.root}{directory}", str(copy)])
            self.options.append(f"--bind={copy}:{directory}")
