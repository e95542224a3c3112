"""Detects that nginx could not start, because one of its sites wants the port that Apache has."""

import re
from pathlib import Path

from agent.util.programs import run_program
from agent.util.refusal import RefusalError
from agent.version.install.description import NodeService

NGINX_UNIT = "nginx.service"
NGINX_CONFIG_DIR = Path("/etc/nginx")
NGINX_INCLUDE_PATTERN = re.compile(r"""(?:^|(?<=[;{}]))\s*include\s+["']?([^\s;"']+)""")
NGINX_PORT_80_PATTERN = re.compile(r"(?:^|[;{}])\s*listen\s+(?:\S+:)?80(?:\s(?![^;]*udp)|;)")
APACHE_ON_ALL_ADDRESSES_PATTERN = re.compile(r' \*:80 .*"apache2"| 0\.0\.0\.0:80 .*"apache2"')


def find_nginx_file_with_port_80(root: Path) -> Path | None:
    """Return a file of nginx's configuration that listens on port 80, or None if none does.

    `nginx -T` would create log files, and would fail if a certificate is on the shared disk.
    """
    patterns = ["nginx.conf"]
    seen: set[Path] = set()
    while patterns:
        # pathlib gives `**` a meaning that it does not have for nginx.
        pattern = re.sub(r"\*+", "*", str(NGINX_CONFIG_DIR / patterns.pop()))
        for path in sorted(root.glob(pattern.lstrip("/"))):
            file = path.resolve()
            if file in seen or path.name.startswith(".") or not file.is_file():
                continue
            seen.add(file)
            text = re.sub("#.*", "", file.read_text(encoding="utf-8", errors="replace"))
            if NGINX_PORT_80_PATTERN.search(text):
                return file
            patterns += NGINX_INCLUDE_PATTERN.findall(text)
    return None


def refuse_nginx_on_port_of_apache(root: Path, service: NodeService) -> None:
    """Raise `RefusalError` if the service's nginx wants port 80, and Apache listens there."""
    if NGINX_UNIT not in service.units:
        return
    file = find_nginx_file_with_port_80(root)
    if file is None:
        return
    query = ("systemctl", "show", "--property=ExecStart,Conflicts", NGINX_UNIT)
    unit = run_program(*query, capture_stdout=True)
    if "/usr/sbin/nginx" not in unit or " -c" in unit or "apache2" in unit:
        return  # The operator's own unit reads another configuration, or stops Apache.
    sockets = run_program("ss", "-Hltnp", "sport = :80", capture_stdout=True)
    if APACHE_ON_ALL_ADDRESSES_PATTERN.search(sockets):
        raise RefusalError(
            "port_80_taken",
            "nginx cannot listen on port 80, which Apache has; under `files` in cluster.toml, set"
            f' "{file}" to a file of yours that listens only on other ports',
        )
