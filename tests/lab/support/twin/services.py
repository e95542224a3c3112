"""The table of services that run both on a cluster and on its twin.

To add a package, create a directory in tests/lab/services, and add a row to `SERVICES`.
"""

import re
import shutil
from pathlib import Path
from typing import NamedTuple

from tests.lab.support import applications
from tests.lab.support.applications.container import build_image
from tests.lab.support.cluster import list_test_suites
from tests.lab.support.defaults import SUITE
from tests.lab.support.service_lab import SERVICES_DIR

CLIENTS_DIR = Path(__file__).with_name("clients")
START_SECONDS = 20
"""Replaces each service's `start_seconds`, so that a recovery can take several times as long."""

POSTFIX_UNIT = "postfix.service" if SUITE == "trixie" else "postfix@-.service"
BASIC_EVENTS = ("clean_exit", "power_cut", "package_update")
EXAMPLE_EVENTS = (
    "nothing",
    "restarts",
    "kill",
    "clean_exit",
    "worker_crash",
    "reboot",
    "power_cut",
    "full_disk",
)
CHANGE_LDAP_LOGIN = r"""
printf 'dn: olcDatabase={0}config,cn=config\nreplace: olcRootPW\nolcRootPW: new\n' |
    ldapmodify -Q -Y EXTERNAL -H ldapi:///
"""
CHANGE_MARIADB_LOGIN = """mariadb -e "ALTER USER root@localhost IDENTIFIED BY 'new'" """
CHANGE_POSTGRESQL_LOGIN = (
    """cd /; runuser -u postgres -- psql -c "ALTER USER postgres PASSWORD 'new'" """
)


class TwinService(NamedTuple):
    """A directory in tests/lab/services, or an example in docs/applications."""

    name: str
    unit: str  # The unit, or a pattern for the unit, to which the events happen.
    packages: str = ""  # The packages that get an update.
    events: tuple[str, ...] | None = None  # None stands for all events.
    password_script: str = "echo root:new | chpasswd"  # noqa: S105
    is_example: bool = False
    suite: str = SUITE

    def copy_files(self, destination):
        """Copy cluster.toml with its files and its `client`, and return the new directory."""
        if self.is_example:
            directory = applications.copy_example(self.name, destination)
            shutil.copy(CLIENTS_DIR / self.name, directory / "client")
        else:
            directory = shutil.copytree(SERVICES_DIR / self.name, destination / self.name)
        config = directory / "cluster.toml"
        text = re.sub(r"(?m)^start_seconds .*\n", "", config.read_text())
        config.write_text(f"start_seconds = {START_SECONDS}\n{text}")
        if self.name == "container":
            include_image(directory)
        return directory


def include_image(directory):
    """Make the container example load its image from a file, because the lab has no registry."""
    (directory / "image.tar").write_bytes(build_image())
    for name, old, new in (
        ("cluster.toml", '"container.env"', '"container.env", "image.tar"'),
        ("setup.sh", 'podman pull "$IMAGE"', "podman load --input image.tar"),
    ):
        path = directory / name
        path.write_text(path.read_text().replace(old, new))


SERVICES = (
    # All events happen to an init script, a forking server, a database and a web application.
    TwinService(
        "openldap",
        "slapd.service",
        "slapd",
        password_script=CHANGE_LDAP_LOGIN,
        suite=list_test_suites()[0],  # In Debian 13, slapd no longer has only an init script.
    ),
    TwinService("nginx", "nginx.service", "nginx nginx-common"),
    TwinService(
        "mariadb",
        "mariadb.service",
        "mariadb-server",
        password_script=CHANGE_MARIADB_LOGIN,
        is_example=True,
    ),
    TwinService(
        "shop",
        "shop.service",
        "nginx postgresql-[0-9]*",
        password_script=CHANGE_POSTGRESQL_LOGIN,
        is_example=True,
    ),
    TwinService(
        "postgresql",
        "postgresql@*-main.service",
        "postgresql-[0-9]*",
        (*EXAMPLE_EVENTS, "reload", "package_update", "log_rotation", "new_password"),
        CHANGE_POSTGRESQL_LOGIN,
        is_example=True,
    ),
    TwinService("sftp", "sftp.service", events=(*EXAMPLE_EVENTS, "ssh_stop"), is_example=True),
    TwinService(
        "container",
        "container.service",
        "podman",
        (*EXAMPLE_EVENTS, "package_update"),
        is_example=True,
    ),
    TwinService("beanstalkd", "beanstalkd.service", "beanstalkd", BASIC_EVENTS),
    TwinService("mosquitto", "mosquitto.service", "mosquitto", BASIC_EVENTS),
    TwinService("postfix", POSTFIX_UNIT, "postfix", BASIC_EVENTS),
    TwinService("redis", "redis-server.service", "redis-server", BASIC_EVENTS),
    TwinService("samba", "smbd.service", "samba", BASIC_EVENTS),
)
