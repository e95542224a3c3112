"""The agent's JSON records with all their optional keys, compared with what releases wrote.

`test_formats.py` follows each file from its writer to its reader, with the keys of 0.8.0. Here
each record that outlasts an upgrade or goes to a peer has a value in every field.
"""

import dataclasses
import json
from pathlib import Path

import pytest

from agent.config.service_stop import ServiceStop
from agent.data.record import DataRecord, RememberedPlace
from agent.data.unlisted import UnlistedData, UnlistedPlace
from agent.features.changed_installation import PackageRecord
from agent.features.killed_stop import KilledStop
from agent.features.notifications.availability import AvailabilityMessage, AvailabilityState
from agent.features.notifications.kills import ReportedKills
from agent.protocol.directory_report import DirectoryReport
from agent.protocol.job_schedule import FailedRun
from agent.protocol.patch_trial_record import PatchTrial, PatchTrialFailure
from agent.protocol.sent_notification import SentNotification
from agent.protocol.state import JobWait
from agent.reporting.outages import Outage, OutageTracker
from agent.util.json_codec import from_json, to_json
from tests.agent import format_examples as examples
from tests.support.recordings import make_recordings_fixture

RECORDED = Path(__file__).parent / "recorded"

ROLLOUT_STEP = examples.ROLLOUT_STEP._replace(previous_version="shop 0000000d")
SCHEDULE = examples.SCHEDULE._replace(
    revision=61,
    running_since={"backup.service": 1_789_999_062},
    failed_runs={"report.service": FailedRun(at=1_789_999_063, node="node3", term=64)},
)
NOTIFICATION = SentNotification(
    sequence_number=65,
    webhook_id="id-of-webhook",
    active_node="node2",
    term=66,
    outage_began_at=1_789_999_067,
    failed_rollout_id="id-of-rollout",
    partial_outage_id="id-of-outage",
)
KILLS = ReportedKills(last_message="shop.service was killed", units=("shop.service",))
PLACE = UnlistedPlace(path="/opt/late", evidence="owned", can_be_shared=False)

RECORDS = {
    "marker": examples.MARKER._replace(
        rollout_step=ROLLOUT_STEP,
        outage_key="key-of-outage",
        partial_outage_id="id-of-outage",
        restart_count=68,
        needed_longer_start=True,
        start_doublings=2,
        has_failed_start=True,
        silent_peers=("node3", "node4"),
        service_ports=("tcp/443", "udp/53"),
        job_schedule=SCHEDULE,
        last_notification=NOTIFICATION,
    ),
    "state": dataclasses.replace(
        examples.STATE,
        yielding_since=4969.5,
        backoff=examples.STATE.backoff._replace(
            needed_longer_start=True, start_doublings=3, has_failed_start=True, has_given_way=True
        ),
        job_wait=JobWait(
            started_at=4970.5,
            needed_at=4971.5,
            jobs=("backup.service",),
            is_closed=True,
            is_failback=True,
            due_timers=("report.timer",),
        ),
    ),
    "release": examples.RELEASE._replace(
        patch_during_outage_at=1_789_999_072,
        key_fingerprint="fingerprint-of-key",
        application=examples.RELEASE.application._replace(encrypted_secrets="c2VjcmV0cw=="),
    ),
    "stop": ServiceStop(
        node="node1",
        drained=("node2",),
        held=("node1", "node3"),
        kept_units=("report.timer",),
        was_outage=True,
        version="shop 0000000e",
        canary="node3",
    ),
    "identity": examples.IDENTITY._replace(forwarded_ports=("tcp/443",)),
    "application": examples.APPLICATION._replace(rollout_step=ROLLOUT_STEP),
    "schedule": SCHEDULE,
    "news": examples.NEWS._replace(
        warning_ended_at={"disk_full": 1_789_999_073.5},
        availability=AvailabilityState(
            last_sent=NOTIFICATION,
            tracker=OutageTracker(
                outage=Outage(
                    began_at=1_789_999_074.5,
                    last_seen_at=1_789_999_075.5,
                    was_start_seen=True,
                    was_end_seen=False,
                ),
                up_since=1_789_999_076.5,
                relapse_count=77,
                observed_at=1_789_999_078.5,
                serving_nodes=("node2",),
            ),
            unreported_outage_seconds=79.5,
            is_length_known=True,
            changed_since=1_789_999_080.5,
            waiting_since=1_789_999_081.5,
            due_message=AvailabilityMessage(text="node2 serves.", facts=NOTIFICATION),
        ),
        reported_kills=KILLS,
        pending_kills=KILLS._replace(units=("worker.service",)),
    ),
    "reported_kills": KILLS,
    "killed_stop": KilledStop(
        killed_at=1_789_999_082,
        message="shop.service was killed",
        first_unit="shop.service",
        other_units=("worker.service",),
    ),
    "patch_trial": PatchTrial(
        due_at=1_789_999_083,
        peers_on_trial=("node2",),
        role_losses=84,
        failure=PatchTrialFailure(
            due_at=1_789_999_085,
            cause="its service failed",
            updated_nodes=("node2", "node3"),
            changed_packages=("libssl3", "nginx"),
            suspects=("nginx",),
        ),
        ended_outage_at=1_789_999_086,
    ),
    "packages": PackageRecord(installed_at=1_789_999_087.5, present=("nginx",), removed=("redis",)),
    # These have the keys that 0.18.0 has added.
    "marker-directories": examples.MARKER._replace(
        directories=DirectoryReport(
            new=("/srv/new",),
            unlisted=("/srv/dropped",),
            has_files={"/srv/asked": True},
            is_final=True,
            in_use=("/srv/used",),
        )
    ),
    "release-from-file": examples.RELEASE._replace(file_settings=("stop_seconds",)),
    "data_record": DataRecord(
        places=(RememberedPlace(place=PLACE, since=1_789_999_088.5),), is_search_owed=True
    ),
    "unlisted_data": UnlistedData(
        places=(PLACE,),
        directories=("/srv/shared",),
        local_directories=("/srv/local",),
        has_shared_disk=False,
        is_complete=False,
    ),
}

recorded = make_recordings_fixture(RECORDED)
pytestmark = pytest.mark.parametrize(
    ("recorded", "name"),
    [(path.parts[-3], path.stem) for path in sorted(RECORDED.glob("*/records/*.json"))],
    indirect=["recorded"],
)


def test_record_is_written_with_every_recorded_key(recorded, name):
    recorded.assert_kept(f"records/{name}.json", json.dumps(to_json(RECORDS[name])))


def test_every_recorded_key_is_read(recorded, name):
    fields = json.loads(recorded.read(f"records/{name}.json"))
    assert from_json(type(RECORDS[name]), fields) == RECORDS[name]
