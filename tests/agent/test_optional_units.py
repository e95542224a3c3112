"""Test which optional units a promotion starts by name, in addition to `active.target`."""

import pytest

from agent.service.evaluate import evaluate_service
from agent.service.query import relevant_unit_names
from agent.service.records import ServiceRecord
from agent.service.systemd import ACTIVE_TARGET, INACTIVE_EXIT, STOP_UNIT, Unit

WEB = "web.service"
SOCKET = "admin.socket"
ADMIN = "admin.service"
GROUP = "steps.target"
RUNNING_GROUP = "left-over.target"
OPTIONAL = "optional.service"
BOOT = "multi-user.target"
UNFINISHED_BOOT = "graphical.target"
ENABLED = "extras.target"
UNUSED = "maintenance.target"
RUNNING = {"ActiveState": "active", INACTIVE_EXIT: "100"}


def is_started_by_name(service_type, wanted_by):
    """Return whether a standby would name an optional unit of a server that also has a socket."""
    properties = {
        ACTIVE_TARGET: {"Wants": f"{WEB} {SOCKET}"},
        STOP_UNIT: {},
        WEB: {"Wants": f"{GROUP} {RUNNING_GROUP}"},
        GROUP: {"WantedBy": WEB},
        RUNNING_GROUP: {"WantedBy": WEB, **RUNNING},
        SOCKET: {"Triggers": ADMIN},
        ADMIN: {"TriggeredBy": SOCKET},
        BOOT: {**RUNNING},
        UNFINISHED_BOOT: {"Job": "1"},
        ENABLED: {"WantedBy": BOOT},
        UNUSED: {},
        OPTIONAL: {"Type": service_type, "PartOf": WEB, "WantedBy": " ".join(wanted_by)},
    }
    for name in properties.keys() & wanted_by:
        properties[name]["Wants"] = f"{properties[name].get('Wants', '')} {OPTIONAL}"
    defaults = {"LoadState": "loaded", "ActiveState": "inactive", "Type": "simple"}
    units = {name: Unit(defaults | {"Id": name} | own) for name, own in properties.items()}
    queried = relevant_unit_names(units, start_allowed=False)
    queried |= {ACTIVE_TARGET, STOP_UNIT}
    units = {name: unit for name, unit in units.items() if name in queried}
    status = evaluate_service(units, ServiceRecord(start_allowed=False))
    assert OPTIONAL in [unit.name for unit in status.managed_units]
    return OPTIONAL in status.extra_start_units


@pytest.mark.parametrize("service_type", ["oneshot", "simple"])
@pytest.mark.parametrize("wanted_by", [[WEB], [GROUP], [WEB, BOOT]])
def test_unit_that_starts_with_the_service_is_not_started_again(service_type, wanted_by):
    assert not is_started_by_name(service_type, wanted_by)


@pytest.mark.parametrize("service_type", ["oneshot", "simple"])
@pytest.mark.parametrize("target", [BOOT, UNFINISHED_BOOT, RUNNING_GROUP])
def test_unit_whose_target_has_started_without_it_is_started(service_type, target):
    assert is_started_by_name(service_type, [target])


@pytest.mark.parametrize("service_type", ["oneshot", "simple"])
def test_unit_that_nothing_wants_is_not_started(service_type):
    assert not is_started_by_name(service_type, [])


def test_oneshot_of_an_enabled_target_does_not_await_a_reboot():
    assert is_started_by_name("oneshot", [ENABLED])


def test_oneshot_of_a_target_that_nobody_has_started_is_not_started():
    assert not is_started_by_name("oneshot", [UNUSED])


def test_oneshot_of_a_socket_activated_service_awaits_the_first_connection():
    assert not is_started_by_name("oneshot", [ADMIN])


def test_worker_of_a_socket_activated_service_does_not_await_the_first_connection():
    assert is_started_by_name("simple", [ADMIN])
