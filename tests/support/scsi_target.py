"""Run the tgt iSCSI target for tests of the shared disk."""

import os
import shutil
import socket
import subprocess
from contextlib import contextmanager

from deploy.lab import lab_disk
from tests.support.tool_cache import TOOL_CACHE_DIR

TGT = TOOL_CACHE_DIR / "tgt"
"""tests/run.sh only unpacks this package, because installing it would start a daemon."""


def find_target_daemon():
    """Return the path of tgtd or None, after adding an unpacked copy to PATH."""
    if TGT.exists() and str(TGT) not in os.environ["PATH"]:
        os.environ["PATH"] += f":{TGT}/usr/sbin"
        os.environ["LD_LIBRARY_PATH"] = ":".join(map(str, TGT.glob("**/x86_64-linux-gnu")))
    return shutil.which("tgtd")


@contextmanager
def serve_disk(folder, size_bytes):
    """Serve an empty disk over iSCSI on the loopback interface, and yield the port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with (folder / "disk").open("wb") as image:
        image.truncate(size_bytes)
    control = f"TGT_IPC_SOCKET={folder}/tgt"
    words = ["env", control, "tgtd", "-f", "--iscsi", f"portal=127.0.0.1:{port}"]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as server:
        try:
            lab_disk.configure_iscsi_target(control, folder / "disk")
            yield port
        finally:
            server.kill()
