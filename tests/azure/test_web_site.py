"""Uploads of a release, against Azurite, Microsoft's emulator of storage."""

import shutil
import socket
import subprocess
import time
from pathlib import Path

import pytest
import requests
from azure.core.credentials import AzureNamedKeyCredential

from deploy import CommandError
from deploy.azure.blob_site import BlobSite, create_container_client
from deploy.release.publish import find_outdated_files

ACCOUNT = "devstoreaccount1"
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
"""Azurite's well-known account, https://learn.microsoft.com/azure/storage/common/storage-use-azurite."""

SIGNED = AzureNamedKeyCredential(ACCOUNT, KEY)
"""On Azure it is the operator's token; the SDK sends those over TLS alone."""

AZURITE = Path.home() / ".cache/azure-active-passive-cluster/azurite/node_modules/.bin/azurite-blob"


@pytest.fixture(scope="module")
def site():
    command = shutil.which("azurite-blob") or AZURITE
    if not Path(command).exists():
        pytest.skip("needs Azurite, which tests/run.sh installs where there is npm")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["--inMemoryPersistence", "--skipApiVersionCheck", "--disableTelemetry", "--silent"]
    where = ["--blobHost", "127.0.0.1", "--blobPort", str(port)]
    process = subprocess.Popen([command, *where, *options])
    try:
        deadline = time.monotonic() + 60
        while not answers(port) and time.monotonic() < deadline:
            time.sleep(0.1)
        yield create_container_client(f"http://127.0.0.1:{port}/{ACCOUNT}", SIGNED)
    finally:
        process.terminate()
        process.wait(10)


def answers(port):
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


def test_only_what_differs_is_uploaded_and_it_is_served_as_it_was(site):
    account = BlobSite(site, "the web site")
    assert account.list_checksums() == {}  # not even the container is there
    assert account.read("bootstrap/loader.py", 100) is None
    site.create_container(public_access="blob")  # in Azure the web site's switch does that
    files = {"bootstrap/loader.py": b"print('agent')\n", "bootstrap/nodes_info.json": b"{}\n"}
    assert find_outdated_files(files, account.list_checksums()) == list(files)
    for name, data in files.items():
        account.write(name, data)
    assert find_outdated_files(files, account.list_checksums()) == []
    files["bootstrap/loader.py"] = b"print('a newer agent')\n"
    assert find_outdated_files(files, account.list_checksums()) == ["bootstrap/loader.py"]
    account.write("bootstrap/loader.py", files["bootstrap/loader.py"])
    assert find_outdated_files(files, account.list_checksums()) == []
    answer = requests.get(f"{site.url}/bootstrap/loader.py", timeout=60)
    assert answer.content == files["bootstrap/loader.py"]
    assert answer.headers["Cache-Control"] == "no-cache"


def switched_on(site):
    """The web site, its container there."""
    if not site.exists():
        site.create_container(public_access="blob")
    return BlobSite(site, "the web site")


def test_of_two_who_replace_what_both_have_read_one_is_refused(site):
    account = switched_on(site)
    name = "bootstrap/release.json"
    assert account.read(name, 100) is None
    assert account.compare_and_swap(name, b"first", None)
    assert not account.compare_and_swap(name, b"first of another", None)
    found = account.read(name, 100)
    assert found and found.data == b"first"
    assert account.compare_and_swap(name, b"second", found.etag)
    assert not account.compare_and_swap(name, b"second of another", found.etag)
    again = account.read(name, 100)
    assert again and again.data == b"second"
    # An answer that got lost is sent again: what is there is ours.
    assert account.compare_and_swap(name, b"second", found.etag)
    assert account.compare_and_swap("bootstrap/releases/1/release.json", b"1", None)
    assert account.compare_and_swap("bootstrap/releases/1/release.json", b"1", None)
    assert not account.compare_and_swap("bootstrap/releases/1/release.json", b"of another", None)
    with pytest.raises(CommandError, match="more than 5 bytes"):
        account.read(name, 5)


def test_an_empty_file_is_read_as_one(site):
    account = switched_on(site)
    account.write("bootstrap/empty", b"")
    found = account.read("bootstrap/empty", 100)
    assert found and found.data == b""
    assert account.compare_and_swap("bootstrap/empty", b"no longer", found.etag)
