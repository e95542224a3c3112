"""A deploy in place restarts what a user's `systemctl restart` would, and repeats no command."""

import pytest

from agent.service.systemd import SHIPPED_DROP_IN, Unit
from agent.version.switch.unit_plan import build_restart_plan, expand_kept_units

UP = {"LoadState": "loaded", "ActiveState": "active"}
SERVER = UP | {"Type": "simple", "MainPID": "5", "Restart": "no"}
IDLE_TASK = UP | {"Type": "oneshot", "ActiveState": "inactive"}
FINISHED_TASK = UP | {"Type": "oneshot", "RemainAfterExit": "yes", "Restart": "no"}
RUNNING_TASK = SERVER | {"Type": "oneshot", "ActiveState": "activating"}
SHIPPED = {"DropInPaths": f"/run/{SHIPPED_DROP_IN}"}
WEB_SOCKET = {"web.socket": UP | {"Triggers": "web.service"}}
SOCKET_SERVER = SERVER | {"TriggeredBy": "web.socket"}


def make_plan(listed, others=None, keep_running=()):
    units = {name: Unit(each | {"Id": name}) for name, each in (listed | (others or {})).items()}
    kept = expand_kept_units(keep_running, {name: units[name] for name in keep_running}, units)
    return build_restart_plan(units, set(listed), kept, held=())


def test_kept_wrapper_keeps_its_server():
    wrapper = FINISHED_TASK | {"Wants": "db@1.service", "ConsistsOf": "db@1.service"}
    listed = {"db.service": wrapper, "web.service": SERVER}
    plan = make_plan(listed, {"db@1.service": SERVER}, ["db.service"])
    assert (plan.ending, plan.kept) == (["web.service"], ["db@1.service"])


def test_server_of_socket_restarts_after_its_migration_even_if_socket_is_kept():
    server = SOCKET_SERVER | {"Requires": "migrate.service"}
    others = {"web.service": server, "migrate.service": IDLE_TASK | {"Before": "web.service"}}
    plan = make_plan(WEB_SOCKET, others, ["web.socket"])
    assert plan.restarted == ["web.service", "migrate.service"]
    assert "migrate.service" in plan.essential


def test_successor_of_migration_is_left_to_systemd():
    listed = {"migrate.service": IDLE_TASK | {"OnSuccess": "index.service"}}
    assert make_plan(listed, {"index.service": IDLE_TASK}).ending == ["migrate.service"]


def test_running_job_is_awaited_but_not_its_finished_part():
    job = RUNNING_TASK | {"TriggeredBy": "job.timer", "Requires": "prepare.service"}
    others = {"job.service": job, "prepare.service": FINISHED_TASK}
    plan = make_plan({"job.timer": UP | {"Triggers": "job.service"}}, others)
    assert plan.ending == plan.jobs == ["job.service"]


def test_commands_are_not_repeated():
    others = {
        "mailing@7.service": SERVER | SHIPPED,
        "seed.service": FINISHED_TASK | SHIPPED,
        "import.service": RUNNING_TASK | SHIPPED,
        "worker.service": SERVER | SHIPPED | {"Restart": "always"},
    }
    plan = make_plan({"web.service": SERVER}, others)
    assert sorted(plan.restarted) == ["web.service", "worker.service"]
    assert (plan.jobs, plan.stopped) == (["import.service"], ["mailing@7.service"])


@pytest.mark.parametrize(("accept", "field"), [("yes", "stopped"), ("no", "restarted")])
def test_instance_is_a_connection_only_beside_a_socket_that_accepts(accept, field):
    plan = make_plan({"web.socket": UP | {"Accept": accept}}, {"web@1.service": SERVER})
    assert getattr(plan, field) == plan.ending == ["web@1.service"]


def test_unit_that_refuses_a_restart_is_named():
    plan = make_plan({"web.service": SERVER | {"RefuseManualStop": "yes"}})
    assert plan.refusing == ["web.service"]
