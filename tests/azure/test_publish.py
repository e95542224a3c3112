"""Tests of `publish` to the storage account of a cluster on Azure."""

from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import create_cluster, list_mutations
from tests.support.messages import assert_names


def test_publish_command_uploads_only_changed_files(operator):
    create_cluster(operator)
    files = operator.azure.web_files
    expected = dict(files)
    files["bootstrap/loader.py"] = b"print('the agent before')\n"
    operator.deploy("publish").expect_success()
    uploads = list_mutations(operator.azure)
    (path,) = {upload.path for upload in uploads}  # The agent goes up in several blocks.
    assert path.endswith("/bootstrap/loader.py")
    assert files == expected
    again = operator.deploy("publish", "--cluster", str(operator.state))
    assert_names(again.output, 1, NAME)
    assert files == expected
    assert "/bootstrap/" not in again.output
    assert len(list_mutations(operator.azure)) == len(uploads)


def test_publish_command_fails_if_no_cluster_is_known(operator):
    assert_names(operator.deploy("publish").expect_error(), " lab up`", " recover ")
