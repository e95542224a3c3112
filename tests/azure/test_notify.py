"""The web hook of `cluster.toml` on its way to the nodes of Azure."""

import json

from deploy.release.publish import load_cached_release
from deploy.release.signing import decrypt_text


def test_up_gives_the_nodes_a_web_hook_that_nobody_else_can_read(standing):
    hook = "https://hooks.example.com/secret"
    standing.settings(notify=hook)
    told = standing.run("up", "--yes")
    assert (told.code, "hooks" in told.output) == (0, False)
    release = load_cached_release(standing.state)
    assert release
    assert (
        decrypt_text(release.encrypted_webhook_url, standing.state / "cluster.key", rb"\S+") == hook
    )
    files = [account.containers for account in standing.azure.accounts.values()]
    assert "hooks.example" not in json.dumps(files, default=str)
    assert standing.run("plan").code == 0
