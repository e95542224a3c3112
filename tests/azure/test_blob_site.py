"""Tests of release uploads against Azurite, Microsoft's storage emulator."""

import os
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
from deploy.release.site_releases import find_outdated_files, upload_changed_files
from tests.azure.support.block_rules import assert_follows_block_rules
from tests.support.azurite import ACCOUNT, AZURITE, KEY
from tests.support.messages import raises_naming

CREDENTIAL = AzureNamedKeyCredential(ACCOUNT, KEY)
"""A shared key stands in for the operator's token, which the SDK sends only over TLS."""


@pytest.fixture(scope="module")
def site():
    command = shutil.which("azurite-blob") or AZURITE
    if not Path(command).exists():
        pytest.skip("needs Azurite, which tests/run.sh installs where there is npm")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["--inMemoryPersistence", "--disableTelemetry", "--silent"]
    address_options = ["--blobHost", "127.0.0.1", "--blobPort", str(port)]
    process = subprocess.Popen([command, *address_options, *options])
    try:
        deadline = time.monotonic() + 60
        while not is_listening(port) and time.monotonic() < deadline:
            time.sleep(0.1)
        yield create_container_client(f"http://127.0.0.1:{port}/{ACCOUNT}", CREDENTIAL)
    finally:
        process.terminate()
        process.wait(10)


def is_listening(port):
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


def test_only_changed_files_need_upload_to_blob_storage(site):
    account = BlobSite(site, "the web site")
    assert account.list_checksums() == {}  # The container does not exist yet.
    assert account.read("bootstrap/loader.py", 100) is None
    site.create_container(public_access="blob")  # On Azure, enabling the web site does this.
    files = {"bootstrap/loader.py": b"print('agent')\n", "bootstrap/nodes_info.json": b"{}\n"}
    assert find_outdated_files(files, account.list_checksums()) == list(files)
    for name, data in files.items():
        account.write(name, data)
    assert find_outdated_files(files, account.list_checksums()) == []
    files["bootstrap/loader.py"] = b"print('a newer agent')\n"
    assert find_outdated_files(files, account.list_checksums()) == ["bootstrap/loader.py"]
    account.write("bootstrap/loader.py", files["bootstrap/loader.py"])
    assert find_outdated_files(files, account.list_checksums()) == []
    response = requests.get(f"{site.url}/bootstrap/loader.py", timeout=60)
    assert response.content == files["bootstrap/loader.py"]
    assert response.headers["Cache-Control"] == "no-cache"


def open_blob_site(site):
    """Create the container if it is missing, and return the site."""
    if not site.exists():
        site.create_container(public_access="blob")
    return BlobSite(site, "the web site")


def test_compare_and_swap_rejects_stale_etag(site):
    account = open_blob_site(site)
    name = "bootstrap/release.json"
    assert account.read(name, 100) is None
    assert account.compare_and_swap(name, b"first", None)
    assert not account.compare_and_swap(name, b"first of another", None)
    found = account.read(name, 100)
    assert found
    assert found.data == b"first"
    assert account.compare_and_swap(name, b"second", found.etag)
    assert not account.compare_and_swap(name, b"second of another", found.etag)
    again = account.read(name, 100)
    assert again
    assert again.data == b"second"
    # A retry after a lost response succeeds, because the content is already the same.
    assert account.compare_and_swap(name, b"second", found.etag)
    assert account.compare_and_swap("bootstrap/releases/1/release.json", b"1", None)
    assert account.compare_and_swap("bootstrap/releases/1/release.json", b"1", None)
    assert not account.compare_and_swap("bootstrap/releases/1/release.json", b"of another", None)
    with raises_naming(CommandError, name, 5):
        account.read(name, 5)


def test_empty_blob_can_be_read_and_replaced(site):
    account = open_blob_site(site)
    account.write("bootstrap/empty", b"")
    found = account.read("bootstrap/empty", 100)
    assert found
    assert found.data == b""
    assert account.compare_and_swap("bootstrap/empty", b"no longer", found.etag)


def test_requests_name_a_fixed_api_version_instead_of_the_newest(site):
    versions = []

    def record_version(request):
        versions.append(request.http_request.headers["x-ms-version"])

    open_blob_site(site)
    site.exists(raw_request_hook=record_version)
    site.get_blob_client("missing").exists(raw_request_hook=record_version)
    assert versions == ["2025-11-05", "2025-11-05"]


def test_emulator_follows_the_block_rules_of_the_fake(site):
    open_blob_site(site)
    assert_follows_block_rules(site)


def test_large_file_is_uploaded_once_and_reports_its_progress(site):
    account = open_blob_site(site)
    files = {"bootstrap/large": os.urandom(5 << 20), "bootstrap/small": b"small"}
    reports = []
    upload_changed_files(account, files, lambda *report: reports.append(report))
    assert account.read("bootstrap/large", 5 << 20).data == files["bootstrap/large"]
    assert find_outdated_files(files, account.list_checksums()) == []
    total_bytes = 5 << 20  # Small files are sent first, without a report.
    assert reports == sorted(reports)
    assert {(2 << 20, total_bytes), (total_bytes, total_bytes)} <= set(reports)


def test_upload_succeeds_if_a_colleague_finishes_the_same_file_first(site):
    account = open_blob_site(site)
    name = "bootstrap/application/5f3a9c01/billing.jar"
    data = os.urandom(2 << 20)

    def upload_as_colleague(*_progress):
        if name not in account.list_checksums():
            account.write(name, data)

    account.write(name, data, upload_as_colleague)
    assert account.read(name, len(data)).data == data


def test_name_that_azure_would_shorten_is_refused(site):
    with raises_naming(CommandError, "notes."):
        open_blob_site(site).write("bootstrap/application/5f3a9c01/notes.", b"text")
