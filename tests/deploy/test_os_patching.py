"""Test how the command requests, cancels and reports OS updates."""

import json

import pytest

from agent.protocol.local_status import OS_PATCH_REASON
from agent.util.reason import Reason, collect_reason_fields
from deploy.display.history import describe_patch_outages
from deploy.operations.change.patch import cancel_patching
from deploy.release.edit import describe_release_changes, drop_expired_directives, serialize_release
from deploy.status.history.role_history import RoleChange
from tests.deploy.support.releases import FIRST_RELEASE, NOW, with_settings
from tests.support.messages import assert_names


def test_cluster_config_omits_os_patching_fields_by_default():
    release = json.loads(serialize_release(FIRST_RELEASE))
    assert not [name for name in (*release, *release["settings"]) if "patch" in name]
    requested = with_settings(FIRST_RELEASE, patch_window="Sun 02:00")._replace(
        patch_requested_at=int(NOW)
    )
    assert json.loads(serialize_release(requested))["patch"] == NOW
    window, request = describe_release_changes(FIRST_RELEASE, requested)
    assert window == "patch_window: none -> Sun 02:00"
    assert_names(request, "updates: none -> ", "2027-01-15T08:00:00Z")


def test_expired_os_patching_request_is_removed_from_cluster_config():
    requested = FIRST_RELEASE._replace(patch_requested_at=int(NOW), patch_list_only=True)
    assert drop_expired_directives(requested, NOW + 3600).patch_requested_at == NOW
    assert drop_expired_directives(requested, NOW + 6 * 3600) == FIRST_RELEASE


@pytest.mark.parametrize(
    "extra", [0, 1800, 7200], ids=["no request", "request at opening", "request after opening"]
)
@pytest.mark.parametrize("minutes", [1, 40, 350])
@pytest.mark.parametrize("window", ["Fri 08:30", ""])
def test_cancelling_os_patching_blocks_updates_until_next_window(window, minutes, extra):
    """After `patch off`, the release allows no node to start updates before the next window."""
    opens = int(NOW) + 1800
    requested = with_settings(FIRST_RELEASE, patch_window=window)._replace(
        patch_requested_at=extra and int(NOW) + extra
    )
    now = max(opens, requested.patch_requested_at) + 60 * minutes
    off = cancel_patching(drop_expired_directives(requested, now), now)
    week = range(now, opens + 7 * 86_400, 600)
    assert not [
        then for then in week if drop_expired_directives(off, then).find_patch_install_time(then)
    ]
    assert not [then for then in week if off.find_patch_install_time(then)]
    assert off.find_patch_install_time(opens + 7 * 86_400) == (opens + 7 * 86_400) * bool(window)
    assert cancel_patching(off, now + 60) == off
    # Without a window, the release has no field that older commands would reject.
    assert (
        "patch" not in json.loads(serialize_release(with_settings(off, patch_window=""))) or window
    )


def test_history_shows_total_downtime_caused_by_os_updates():
    def make_role_change(before, after, reason, nobody_seconds):
        codes = collect_reason_fields({"why": reason})
        return RoleChange(NOW, before, after, str(reason), "", "", nobody_seconds, 0.0, codes)

    moves = (
        make_role_change("", "node1", "a majority's votes", 9),
        make_role_change(
            "node1", "node2", Reason("gave_up", "it was for updates", cause=OS_PATCH_REASON), 2.5
        ),
        make_role_change("node2", "node1", "node2 gave the role up: node1 comes first", 3.5),
        make_role_change("node1", "node2", "node1 does not answer", 14),
    )
    (line,) = describe_patch_outages(moves)
    assert_names(line, "2027-01-15T08:00:00Z", " 6.0 s")
