"""A VM image with MariaDB, and a client that is fast enough to notice a missing flush."""

import os
import select
import shutil
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from agent.version.install.debian_packages import (
    APT_INSTALL_COMMAND,
    APT_VARIABLES,
    forbid_service_starts,
)
from deploy.lab import LAB_CACHE_DIR, LOAD_BALANCER_IP, package_cache, rootfs
from deploy.lab.process import run_checked
from deploy.lab.variants import vm_image
from tests.lab.support import applications

INSTALL_SCRIPT = """
root=$1
mount --bind -o ro "$2" "$root/mnt"
mount -t proc none "$root/proc"
mount -t tmpfs none "$root/run"
shift 2
echo 'deb [trusted=yes] file:/mnt ./' > "$root/run/packages.list"
sources='-o Dir::Etc::SourceList=/run/packages.list -o Dir::Etc::SourceParts=/dev/null'
chroot "$root" apt-get update $sources
chroot "$root" "$@" $sources
chroot "$root" systemctl disable mariadb.service
"""
INSTALL_TIMEOUT_SECONDS = 900
WRITE_TIMEOUT_SECONDS = 10
WRITE_INTERVAL_SECONDS = 0.03
READ_TIMEOUT_SECONDS = 90


def ensure_image_built():
    """Return a directory with a VM's boot files, whose root disk has the example's packages.

    An emulated VM would need many minutes to install them. `files` holds a copy of the root disk.
    """
    suite = applications.choose_example_suite("mariadb")
    names = applications.list_packages("mariadb")
    plain_image = vm_image.get_cache_path(suite)

    def build(directory):
        root = directory / "files"
        shutil.copytree(plain_image, directory, ignore=shutil.ignore_patterns("root"))
        copy = ["cp", "--archive", str(rootfs.get_cache_path(suite)), str(root)]
        run_checked(copy, timeout_seconds=INSTALL_TIMEOUT_SECONDS)
        command = ["unshare", "--mount", "--net", "--pid", "--kill-child"]
        command += [
            "sh",
            "-euc",
            INSTALL_SCRIPT,
            "sh",
            root,
            package_cache.get_cache_path(suite, names),
        ]
        with forbid_service_starts(root):
            subprocess.run(
                [*command, *APT_INSTALL_COMMAND, *names],
                env={"PATH": os.environ["PATH"], **APT_VARIABLES},
                timeout=INSTALL_TIMEOUT_SECONDS,
                check=True,
            )
        size = vm_image.ROOT_DISK_SIZE
        vm_image.create_ext4_image(root, directory / "root", size, "-O", "^has_journal")

    image = LAB_CACHE_DIR / f"mariadb-{plain_image.name}"
    rootfs.build_once(image, build)
    return image


class Write(NamedTuple):
    """A write that the database on `node` has confirmed."""

    number: int
    node: str
    confirmed_at: float


class DatabaseClient:
    """Inserts numbers with the image's own `mariadb`, and records those that were confirmed."""

    def __init__(self, image):
        password = Path("db-password").read_text(encoding="utf-8").strip()
        self.command = ["chroot", str(image / "files"), "mariadb", "--database=app", "--user=app"]
        self.command += [f"--password={password}", "--skip-ssl", "--skip-reconnect"]
        self.command += ["--skip-column-names", "--unbuffered"]
        self.numbers = count(1)
        self.writes = []

    @contextmanager
    def connect(self, address):
        """Yield a `mariadb` process that reads statements, and exits at the first error."""
        command = [*self.command, f"--host={address}"]
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0
        ) as connection:
            try:
                yield connection
            finally:
                connection.kill()

    def send_write(self, connection):
        """Send the next number. The client prints it only if the insert has been committed."""
        number = next(self.numbers)
        sql = f"INSERT INTO number VALUES ({number}); SELECT {number}, @@hostname;\n"  # noqa: S608
        connection.stdin.write(sql.encode())

    def receive_confirmation(self, connection, seconds=WRITE_TIMEOUT_SECONDS):
        """Return whether the write that was sent last is confirmed in time, and if so record it."""
        readable, _, _ = select.select([connection.stdout], [], [], seconds)
        line = connection.stdout.readline() if readable else b""
        if not line:
            return False
        number, node = line.decode().split()
        self.writes.append(Write(int(number), node, time.time()))
        return True

    @contextmanager
    def keep_writing(self):
        """Write through the load balancer during the block, and reconnect only after an error."""
        stop = threading.Event()

        def write_until_error(connection):
            connection.stdin.write(b"CREATE TABLE IF NOT EXISTS number (number INT PRIMARY KEY);\n")
            while not stop.wait(WRITE_INTERVAL_SECONDS):
                self.send_write(connection)
                if not self.receive_confirmation(connection):
                    return

        def write_until_stopped():
            while not stop.wait(1):
                with suppress(BrokenPipeError), self.connect(LOAD_BALANCER_IP) as connection:
                    write_until_error(connection)

        thread = threading.Thread(target=write_until_stopped, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def find_lost_numbers(self, address):
        """Return the confirmed numbers that the database at `address` does not have."""
        confirmed = {write.number for write in self.writes}
        command = [*self.command, f"--host={address}"]
        rows = applications.run(command, "SELECT number FROM number", READ_TIMEOUT_SECONDS)
        return sorted(confirmed - set(map(int, rows.split())))
