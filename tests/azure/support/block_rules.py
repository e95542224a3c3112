"""The rules for block uploads, which the fake and Microsoft's emulator must both follow."""

import pytest
from azure.core.exceptions import HttpResponseError
from azure.storage.blob import ContentSettings


def assert_refused(code, call, *arguments, **options):
    with pytest.raises(HttpResponseError) as raised:
        call(*arguments, **options)
    assert raised.value.error_code == code


def assert_follows_block_rules(container):
    """Upload a blob in blocks, and make the mistakes that Azure refuses."""
    blob = container.get_blob_client("in-blocks")

    def list_md5s():
        blobs = container.list_blobs(response_format="xml")
        return [item.content_settings.content_md5 for item in blobs if item.name == "in-blocks"]

    blob.stage_block("2", b"second")
    blob.stage_block("1", b"first ")
    blob.stage_block("3", b"unused")
    assert list_md5s() == []
    assert_refused("BlobNotFound", blob.download_blob)
    assert_refused("InvalidBlobOrBlock", blob.stage_block, "longer", b"data")
    assert_refused("InvalidBlockList", blob.commit_block_list, ["1", "4"])

    plain_text = ContentSettings(content_type="text/plain")
    blob.commit_block_list(["1", "2"], content_settings=plain_text)
    assert blob.download_blob().readall() == b"first second"
    assert list_md5s() == [None]
    assert_refused("InvalidBlockList", blob.commit_block_list, ["3"])
