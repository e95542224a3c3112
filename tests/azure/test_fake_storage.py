"""Tests that the fake's blob service answers uploads as Azure does."""

import time
from types import SimpleNamespace

import pytest
import requests
from azure.core.credentials import AccessToken
from azure.storage.blob import ContainerClient

from deploy.azure.blob_site import BlobSite
from deploy.release.version_encryption import EarlierCopy
from tests.azure.support.block_rules import assert_follows_block_rules
from tests.azure.support.fake_azure.blobs import STORAGE_TOKEN
from tests.azure.support.helpers import IMMUTABLE_SETTINGS

UPLOADS = {
    "shared key": (
        None,
        {"Authorization": f"SharedKey {IMMUTABLE_SETTINGS.storage_account}:AAAA"},
        403,
        "KeyBasedAuthenticationNotPermitted",
    ),
    "create-only, blob absent": (None, {"If-None-Match": "*"}, 201, ""),
    "create-only, blob exists": ("new", {"If-None-Match": "*"}, 409, "BlobAlreadyExists"),
    "matching ETag": ("new", {"If-Match": "THE TAG"}, 201, ""),
    "stale ETag": ("new", {"If-Match": '"0x8D4"'}, 412, "ConditionNotMet"),
    "ETag given, blob absent": (None, {"If-Match": '"0x8D4"'}, 412, "ConditionNotMet"),
    "two conditions": (
        "new",
        {"If-Match": "THE TAG", "If-None-Match": "*"},
        400,
        "MultipleConditionHeadersNotSupported",
    ),
}


@pytest.mark.parametrize(("existing", "headers", "status", "code"), UPLOADS.values(), ids=UPLOADS)
def test_conditional_upload_returns_azure_status_and_error_code(
    existing, headers, status, code, standing
):
    name = f"a-file-{status}-{existing}-{'-'.join(headers)}"
    tag = upload_blob(standing, name, {}).headers["ETag"] if existing else ""
    conditions = {key: tag if value == "THE TAG" else value for key, value in headers.items()}
    response = upload_blob(standing, name, conditions)
    assert response.status_code == status
    assert response.headers.get("x-ms-error-code", "") == code
    if status == 201:
        assert response.headers["ETag"] != tag  # Even a write of the same bytes changes the ETag.


def test_block_uploads_follow_the_rules_of_azure(standing):
    assert_follows_block_rules(open_container(standing))


def test_file_is_copied_within_the_account_only_if_it_is_the_expected_one(standing):
    site = BlobSite(open_container(standing), "the site")
    site.write("old/part", b"header, and more")
    source = EarlierCopy("old/part", b"header", 16)
    for wrong in ({"path": "old/none"}, {"header": b"leader"}, {"size_bytes": 32}):
        assert not site.copy(source._replace(**wrong), "new/part")
    assert site.list_checksums("new/") == {}
    assert site.copy(source, "new/part")
    assert site.read("new/part", 16).data == b"header, and more"


def open_container(standing):
    token = AccessToken(STORAGE_TOKEN, int(time.time()) + 3600)
    return ContainerClient(
        f"{standing.azure.url}/blob/{IMMUTABLE_SETTINGS.storage_account}",
        "$web",
        credential=SimpleNamespace(get_token=lambda *_, **__: token),
        connection_verify=str(standing.certificate),
    )


def upload_blob(operator, name, headers):
    default_headers = {"x-ms-blob-type": "BlockBlob", "x-ms-blob-content-type": "text/plain"}
    return requests.put(
        f"{operator.azure.url}/blob/{IMMUTABLE_SETTINGS.storage_account}/$web/{name}",
        data=b"content",
        headers={**default_headers, "Authorization": f"Bearer {STORAGE_TOKEN}", **headers},
        verify=str(operator.certificate),
        timeout=60,
    )
