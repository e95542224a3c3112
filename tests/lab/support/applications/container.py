"""A client for the container example, with an image that stores numbers.

Lab nodes can't download images, so a busybox image replaces the one that container.env names.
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
from deploy.lab.lab_disk import SHARED_DIR
from deploy.lab.lab_record import require_lab
from deploy.lab.node import build_exec_command

IMAGE = "docker.io/library/registry:2"
IMAGE_LOADED_FLAG = LAB_STATE_DIR / "image"
"""Exists once all nodes of the current lab have the image."""

PORT = 5000
PATH = "/cgi-bin/numbers"
PROGRAM = """\
#!/bin/busybox sh
# Store the given number and confirm it once it is on disk. Without a number, print all of them.
cd /var/lib/registry || exit
number=$QUERY_STRING
[ ! "$number" ] || echo "$number" | busybox dd conv=fsync of="$number" || exit
printf 'Content-Type: text/plain\\r\\n\\r\\n'
busybox cat ${number:-*}
"""
SERVER = f"""
echo "The server begins" > /dev/stdout || exit # opened by path, as nginx and Apache do
busybox touch /outside 2> /var/lib/registry/.outside
trap 'echo by its own signal > /var/lib/registry/.ended; kill $!; exit' INT
busybox httpd -f -p {PORT} -h /srv &
wait
"""


def build_image():
    """Return the image in the format of `podman save`."""
    busybox = Path(shutil.which("busybox") or "busybox").read_bytes()
    pages = {"srv/index.html": b"for the check", f"srv{PATH}": PROGRAM.encode()}
    layer = build_tar({"bin/busybox": busybox, **pages})
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Cmd": ["/bin/busybox", "sh", "-c", SERVER], "StopSignal": "SIGINT"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    texts = {"config.json": json.dumps(config), "manifest.json": json.dumps(manifest)}
    return build_tar({"layer.tar": layer, **{name: text.encode() for name, text in texts.items()}})


def build_tar(files):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def load_image():
    """Load the image on all nodes, as the README describes. Fails until Podman is installed."""
    packed = build_image()
    for node in require_lab().plan.nodes:
        command = build_exec_command(node, ["podman", "load"])
        subprocess.run(command, input=packed, capture_output=True, check=True, timeout=30)
    IMAGE_LOADED_FLAG.touch()


def request_numbers(address, number=""):
    if not IMAGE_LOADED_FLAG.exists():
        load_image()
    connection = HTTPConnection(address, PORT, timeout=2)
    try:
        connection.request("GET", f"{PATH}?{number}")
        return {int(arg) for arg in connection.getresponse().read().split()}
    except HTTPException as error:
        raise OSError(error) from error
    finally:
        connection.close()


def write(address, number):
    if request_numbers(address, str(number)) != {number}:
        raise OSError("not confirmed")


def read(address):
    return request_numbers(address)


def check(cluster):
    assert (
        SHARED_DIR / "cluster-directories/srv-container/.ended"
    ).read_text() == "by its own signal\n"
    # A write outside FOLDER has to fail, because the next start would delete it.
    assert "Read-only" in (SHARED_DIR / "cluster-directories/srv-container/.outside").read_text()
    assert "The server begins" in cluster.shell("node1", "journalctl", "--unit=container")
