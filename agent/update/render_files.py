"""The files of a node besides `loader.py`."""

import shlex
from collections.abc import Iterable

from agent.config.release import SIGNATURE_NAMESPACE
from agent.update.embedded_files import EMBEDDED_FILES

PORT_GUARD_UNITS = ("port.service", "guard.service", "guard.timer")
"""For clusters with a port of their own: they keep it from all users but root."""

DEDICATED_APACHE_DIR = "/etc/apache2-bootstrap"
"""The configuration of the cluster's own Apache, if it has one. The path is Debian's convention:
/usr/share/doc/apache2/README.multiple-instances."""

DEDICATED_APACHE_SUBSTITUTIONS = {
    "/var/www/html": "/var/www/bootstrap",
    "apache2.service": "apache2@bootstrap.service",
    "/etc/apache2/conf-available": DEDICATED_APACHE_DIR,
}
"""What to replace in the files if the cluster has its own Apache."""

GENERATOR_PATH = "/etc/systemd/system-generators/bootstrap"


def render_node_files(
    period_seconds: float, cluster_port: int, bootstrap_url: str, nodes: Iterable[str]
) -> dict[str, str]:
    """The text of each file, by its path."""
    units = {
        **{name: EMBEDDED_FILES[f"systemd/{name}"] for name in list_node_units(cluster_port)},
        "apache2.service.d/bootstrap.conf": EMBEDDED_FILES["systemd/apache2.conf"],
        "chrony.service.d/bootstrap.conf": EMBEDDED_FILES["systemd/chrony.conf"],
        "apt-daily-upgrade.service.d/bootstrap.conf": EMBEDDED_FILES[
            "systemd/apt-daily-upgrade.conf"
        ],
    }
    scripts = "download.py install.sh setup.sh health.sh stop.sh undo.sh rollback.sh patch.sh"
    scripts += " disk.py" + " guard.sh port.py" * (cluster_port != 80)
    files = {
        **{f"/etc/systemd/system/{name}": text for name, text in units.items()},
        **{f"/etc/bootstrap/{name}": EMBEDDED_FILES[name] for name in scripts.split()},
        GENERATOR_PATH: EMBEDDED_FILES["generator.sh"],
        "/etc/logrotate.d/bootstrap": EMBEDDED_FILES["logrotate.conf"],
        "/etc/needrestart/conf.d/bootstrap.conf": EMBEDDED_FILES["needrestart.conf"],
        "/etc/apache2/conf-available/bootstrap.conf": EMBEDDED_FILES["apache.conf"],
    }
    words = {
        "@OURS@": SIGNATURE_NAMESPACE,
        "@PORT@": str(cluster_port),
        "@URL@": shlex.quote(bootstrap_url),
    }
    words |= build_period_substitutions(period_seconds)
    if cluster_port != 80:
        words = DEDICATED_APACHE_SUBSTITUTIONS | words | {"@NODES@": "|".join(sorted(nodes))}
        files[f"{DEDICATED_APACHE_DIR}/apache2.conf"] = EMBEDDED_FILES["web-server.conf"]
        files[f"{DEDICATED_APACHE_DIR}/envvars"] = EMBEDDED_FILES["envvars.sh"]
    for word, value in words.items():
        files = {p.replace(word, value): text.replace(word, value) for p, text in files.items()}
    return files


def list_node_units(cluster_port: int) -> list[str]:
    """The units of a node with this port, as they are in the checkout."""
    names = [
        name.removeprefix("systemd/") for name in EMBEDDED_FILES if name.startswith("systemd/")
    ]
    unused = PORT_GUARD_UNITS if cluster_port == 80 else ()
    return [name for name in names if not name.endswith(".conf") and name not in unused]


def build_period_substitutions(period_seconds: float) -> dict[str, str]:
    """What the units say of the default period, and what they are to say instead."""
    ticks = "*:*:00" if period_seconds == 60 else f"*:*:0/{period_seconds:g}"
    return {
        "OnCalendar=*:*:0/20 UTC\n": f"OnCalendar={ticks} UTC\n",  # loader.timer
        "StartLimitIntervalSec=18\n": f"StartLimitIntervalSec={0.9 * period_seconds:g}\n",
        "WatchdogSec=30\n": f"WatchdogSec={1.5 * period_seconds:g}\n",  # loader.service, as above
        "OnActiveSec=100\n": f"OnActiveSec={5 * period_seconds:g}\n",  # undo.timer
        "TimeoutStopSec=30\n": f"TimeoutStopSec={1.5 * period_seconds:g}\n",  # as above
    }
