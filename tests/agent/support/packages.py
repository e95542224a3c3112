"""Write dpkg's database for a node in a temporary directory."""

import json
import os
import time
from pathlib import Path


def format_package(name, version="1", state="installed", **fields):
    fields = {"Package": name, "Status": f"install ok {state}", "Version": version} | fields
    return "".join(f"{key}: {value}\n" for key, value in fields.items())


def write_packages(root, packages, age_seconds=0):
    """Replace the database. `packages` has the paths of the files of each package's record."""
    directory = Path(root, "var/lib/dpkg")
    for name in ("info", "updates"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    (directory / "status.new").write_text("\n".join(packages))
    (directory / "status.new").replace(directory / "status")
    changed_at = time.time() - age_seconds
    for record, files in packages.items():
        path = directory / f"info/{record.split()[1]}.list"
        path.write_text("".join(f"{name}\n" for name in ("/.", *files)))
        os.utime(path, (changed_at, changed_at))
    os.utime(directory / "updates", (changed_at, changed_at))


def describe_service(root, *packages):
    """Leave the traces of an installed `[service]` table."""
    directory = Path(root, "etc/bootstrap")
    for name in ("setup", "installer"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    (directory / "setup/service.json").write_text(json.dumps({"packages": packages}))
    (directory / "setup.done").touch()
