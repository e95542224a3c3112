"""A container that stores numbers, in the place of the image that container.env names.

It is made of busybox, because the lab's nodes can't download one.
"""

import io
import json
import platform
import shutil
import subprocess
import tarfile
from hashlib import sha256
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from deploy.lab import LAB_STATE_DIR
from deploy.lab.disk import SHARED_DIR
from deploy.lab.node import build_exec_command
from deploy.lab.state import require_lab

IMAGE = "docker.io/library/registry:2"
PROVIDED = LAB_STATE_DIR / "image"
"""Is there if all nodes of this lab have it."""

PORT = 5000
PATH = "/cgi-bin/numbers"
PROGRAM = """\
#!/bin/busybox sh
# With a number it stores that, and confirms it once it is on the disk; without, it prints all.
cd /var/lib/registry || exit
number=$QUERY_STRING
[ ! "$number" ] || echo "$number" | busybox dd conv=fsync of="$number" || exit
printf 'Content-Type: text/plain\\r\\n\\r\\n'
busybox cat ${number:-*}
"""
SERVER = f"""
echo "The server begins" > /dev/stdout || exit # by its name, as nginx and Apache's httpd do
trap 'echo by its own signal > /var/lib/registry/.ended; kill $!; exit' INT
busybox httpd -f -p {PORT} -h /srv &
wait
"""


def image():
    """As `podman save` writes it."""
    busybox = Path(shutil.which("busybox") or "busybox").read_bytes()
    layer = tar({"bin/busybox": busybox, f"srv{PATH}": PROGRAM.encode()})
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Cmd": ["/bin/busybox", "sh", "-c", SERVER], "StopSignal": "SIGINT"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    texts = {"config.json": json.dumps(config), "manifest.json": json.dumps(manifest)}
    return tar({"layer.tar": layer, **{name: text.encode() for name, text in texts.items()}})


def tar(files):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def provide():
    """Load the image on all nodes, as the document says; fails until they have Podman."""
    packed = image()
    for node in require_lab().plan.nodes:
        line = build_exec_command(node, ["podman", "load"])
        subprocess.run(line, input=packed, capture_output=True, check=True, timeout=30)
    PROVIDED.touch()


def ask(address, number=""):
    if not PROVIDED.exists():
        provide()
    connection = HTTPConnection(address, PORT, timeout=2)
    try:
        connection.request("GET", f"{PATH}?{number}")
        return {int(word) for word in connection.getresponse().read().split()}
    except HTTPException as error:
        raise OSError(error) from error
    finally:
        connection.close()


def write(address, number):
    if ask(address, str(number)) != {number}:
        raise OSError("not confirmed")


def read(address):
    return ask(address)


def check(cluster):
    assert (SHARED_DIR / "container/.ended").read_text() == "by its own signal\n"
    assert "The server begins" in cluster.shell("node1", "journalctl", "--unit=container")
