"""Helpers for tests of webhook notifications."""

import json

from deploy.release.signing import encrypt_text
from tests.support.http_server import Page

WEBHOOK_HOST = "127.0.4.1"
OK = Page("ok")


def configure_webhook(world, page=OK, address="/secret"):
    """Adopt a release with a webhook that responds with `page`."""
    site = world.cloud.site(WEBHOOK_HOST)
    world.serve(WEBHOOK_HOST, "/secret", page)
    secret = encrypt_text(f"{site.url}{address}", world.paths.cluster_key)
    world.adopt_release(world.make_release(notify=secret))


def list_messages(world):
    asked = world.cloud.site(WEBHOOK_HOST).asked_for("/secret")
    return [json.loads(one.content)["text"] for one in asked]


def run_periods(world, times=1):
    """Run the agent once per period, as systemd does."""
    for _ in range(times):
        world.advance_to_phase(0)
        result = world.run()
        assert result.code == 0, result
