"""Tests of how the webhook URL in `cluster.toml` reaches the nodes on Azure."""

import json

from deploy.release.signing import decrypt_text
from deploy.release.site_releases import load_cached_release


def test_webhook_url_is_uploaded_only_in_encrypted_form(standing):
    hook = "https://hooks.example.com/secret"
    standing.write_settings(notify=hook)
    outcome = standing.run("up", "--yes")
    assert outcome.code == 0
    assert "hooks" not in outcome.output
    release = load_cached_release(standing.state)
    assert release
    assert (
        decrypt_text(release.encrypted_webhook_url, standing.state / "cluster.key", rb"\S+") == hook
    )
    files = [account.containers for account in standing.azure.accounts.values()]
    assert "hooks.example" not in json.dumps(files, default=str)
    assert standing.run("plan").code == 0
