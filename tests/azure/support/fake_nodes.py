"""Stand in for the disks of the fake's VMs, and for SSH logins to them."""

import json
import sys

SSH_SCRIPT = """\
#!{python}
import json, pathlib, sys
if "-G" in sys.argv:
    sys.exit()
assert sys.argv[sys.argv.index("-l") + 1] == "azureuser"
program, name, arguments = json.load(sys.stdin)
root = str(pathlib.Path({disks!r}, sys.argv[-2]))
assert "PATHS = Paths()" in program
exec(program.replace("PATHS = Paths()", f"PATHS = Paths({{root!r}})"))
print(json.dumps(globals()[name](*arguments)))
"""


def boot_nodes(azure, disks):
    """Give each VM a directory with its first-boot configuration and the published release."""
    data = azure.web_files["bootstrap/release.json"]
    release = json.loads(data)
    for name, node in release["nodes"].items():
        config_dir = disks / node["public_ip"] / "etc/bootstrap"
        release_dir = config_dir / f"releases/{release['generation']}"
        release_dir.mkdir(parents=True)
        (release_dir / "release.json").write_bytes(data)
        for path, entry in azure.get_cloud_init_files(name).items():
            (config_dir / path.rpartition("/")[2]).write_text(entry["content"])


def install_ssh(operator, disks):
    """Give the operator an `ssh` that runs the real node program on those directories."""
    ssh = operator.folder / "bin" / "ssh"
    ssh.parent.mkdir(exist_ok=True)
    ssh.write_text(SSH_SCRIPT.format(python=sys.executable, disks=str(disks)))
    ssh.chmod(0o755)
    operator.environment["PATH"] = f"{ssh.parent}:{operator.environment['PATH']}"
