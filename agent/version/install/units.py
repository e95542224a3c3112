"""Ties the units of the service to `active.target`, and adds the unit that checks the service."""

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from agent.util.programs import run_program
from agent.util.refusal import RefusalError
from agent.util.unit_properties import parse_show_output
from agent.version.install.description import CHECK_UNIT, NodeService

UNIT_DIR = "/etc/systemd/system"
CHECK_PROGRAM_PATH = "/usr/local/lib/active-passive/service-check.py"
CHECK_TEXT_PATH = "/usr/local/lib/active-passive/check"
BUILD_ID_PATH = "/usr/local/lib/active-passive/build-id"
CHECK_FAILURE_PATH = "/run/bootstrap/check.failed"  # The agent reads this as `Paths.check_failure`.
CHECK_UNIT_PATH = f"{UNIT_DIR}/{CHECK_UNIT}"
DROP_IN_NAME = "service-of-cluster.conf"
CHECK_DROP_IN_PATH = f"{CHECK_UNIT_PATH}.d/{DROP_IN_NAME}"
CHECK_PATHS = (CHECK_PROGRAM_PATH, CHECK_TEXT_PATH, CHECK_UNIT_PATH, CHECK_DROP_IN_PATH)
LISTED_UNIT_PROPERTIES = (
    "Id,LoadState,FragmentPath,SourcePath,Type,RemainAfterExit,User,Group,DynamicUser,"
    "Wants,ConsistsOf,Triggers"
)

PART_OF_DROP_IN = """\
# The cluster has written this file, because `units` in cluster.toml lists the unit.
[Unit]
PartOf=active.target
"""
# generator.sh guards only enabled units, but a reboot during the installation would start any.
START_GUARD_DROP_IN = PART_OF_DROP_IN + "ConditionPathExists=/run/bootstrap/starts\n"
# By default, systemd would not notice that the daemon of an init script has ended.
INIT_SCRIPT_DROP_IN = PART_OF_DROP_IN + "[Service]\nRemainAfterExit=no\n"

# The check is part of the servers, so it stops and starts with them. The agent also takes the
# failure of such a unit as a sign that they hang (agent/service/evaluate.py).
CHECK_UNIT_TEMPLATE = """\
[Unit]
Description=Cluster: check that the service answers
PartOf=active.target {servers}
After={servers}

[Service]
ExecStartPre=/usr/bin/python3 -I {program} wait {check} {silence_seconds} {failure}
ExecStart=/usr/bin/python3 -I {program} watch {check} {silence_seconds} {failure}
Environment=HOME=/root
"""
# Each start of any server also starts the check, which would soon reach a start limit.
CHECK_DROP_IN = "[Unit]\nStartLimitIntervalSec=0\n"

UnitProperties = dict[str, str]
"""The properties of a unit, as `systemctl show` prints them."""


class ServiceUnits(NamedTuple):
    """The units of the service, as systemd has loaded them."""

    to_enable: list[UnitProperties]
    """The units that start when the node becomes active."""
    wrapped: list[UnitProperties]
    """The servers that a oneshot unit starts, as postgresql.service starts postgresql@15-main."""
    triggered: list[UnitProperties]
    """The services that a timer, path or socket starts."""

    @property
    def all(self) -> list[UnitProperties]:
        """All of these units."""
        return [*self.to_enable, *self.wrapped, *self.triggered]

    @property
    def servers(self) -> list[str]:
        """The names of the services that stay active for as long as the node is."""
        return [
            unit["Id"]
            for unit in (*self.to_enable, *self.wrapped)
            if "Type" in unit and (unit["Type"] != "oneshot" or unit["RemainAfterExit"] == "yes")
        ]


def is_packaged_unit(unit: UnitProperties) -> bool:
    """Return whether a unit comes from a package, and not from the operator."""
    return not unit["FragmentPath"].startswith(UNIT_DIR)


def is_own_service_file(name: str) -> bool:
    """Return whether a path is a service's unit file, of which some lines are part of the build."""
    return name.rpartition("/")[0] == UNIT_DIR and name.endswith(".service")


def get_drop_in_path(unit: str) -> str:
    """Return the path of the installer's drop-in for a unit."""
    return f"{UNIT_DIR}/{unit}.d/{DROP_IN_NAME}"


def show_unit_properties(names: Iterable[str]) -> list[UnitProperties]:
    """Return the properties of each unit. An alias gives those of the unit that it stands for."""
    units = []
    for name in names:
        query = ("systemctl", "show", f"--property={LISTED_UNIT_PROPERTIES}", "--", name)
        output = run_program(*query, capture_stdout=True)
        units.append(parse_show_output(output)[0])
    return units


def load_service_units(names: Collection[str]) -> ServiceUnits:
    """Reload systemd, and group the named units, and those that they start, by how they start."""
    run_program("systemctl", "daemon-reload")
    listed = show_unit_properties(names)
    wrapped: set[str] = set()
    triggered: set[str] = set()
    scheduled_jobs: set[str] = set()
    for unit in listed:
        # A timer, path or socket unit names the service that it starts in `Triggers`.
        triggers = unit.get("Triggers", "").split()
        triggered.update(triggers)
        if unit["Id"].endswith((".timer", ".path")):
            scheduled_jobs.update(triggers)
        # Debian's postgresql.service is only a wrapper. It wants the real servers, such as
        # postgresql@15-main.service, which are `PartOf=` it and so appear in `ConsistsOf`.
        if unit.get("Type") == "oneshot":
            wrapped |= set(unit["Wants"].split()) & set(unit["ConsistsOf"].split())
    # The unit that runs the cluster's health check is also wanted by a server and `PartOf=` it.
    wrapped.discard(CHECK_UNIT)
    return ServiceUnits(
        # A job is left to its timer or path unit. If enabled, it would also run at every failover.
        to_enable=[unit for unit in listed if unit["Id"] not in scheduled_jobs],
        wrapped=show_unit_properties(sorted(wrapped)),
        triggered=show_unit_properties(sorted(triggered)),
    )


def find_unit_load_error(units: ServiceUnits) -> RefusalError | None:
    """Return an error for the first unit that systemd could not load, or None if all are loaded."""
    for unit in units.all:
        name = unit["Id"]
        if unit["LoadState"] == "not-found":
            return RefusalError(
                "unit_missing",
                f"the unit {name} does not exist; correct `units` or `packages`, or put a file of"
                " that name next to cluster.toml",
            )
        if unit["LoadState"] == "masked":
            message = f"the unit {name} is masked; unmask it, or remove it from `units`"
            return RefusalError("unit_masked", message)
        if unit["LoadState"] != "loaded":
            message = f"the unit {name} has an invalid setting; see `systemctl status {name}`"
            return RefusalError("unit_invalid", message)
    return None


def render_unit_files(
    units: ServiceUnits, service: NodeService, check_program: bytes
) -> dict[str, bytes]:
    """Return the content of the systemd files that the installer adds for the service, by path.

    Each unit gets a drop-in that stops it when the node becomes passive. If the operator has
    configured a check that the service answers, a unit and a program to run it are added too.
    """
    texts = {BUILD_ID_PATH: f"{service.build_id}\n"}
    for unit in units.to_enable:
        # For a SysV init script, the drop-in also makes systemd notice when the daemon exits.
        is_init_script = unit["SourcePath"].startswith("/etc/init.d/")
        drop_in = INIT_SCRIPT_DROP_IN if is_init_script else PART_OF_DROP_IN
        texts[get_drop_in_path(unit["Id"])] = drop_in
    files = {}
    if service.check:
        files[CHECK_PROGRAM_PATH] = check_program
        texts[CHECK_TEXT_PATH] = f"{service.check}\n"
        texts[CHECK_DROP_IN_PATH] = CHECK_DROP_IN
        texts[CHECK_UNIT_PATH] = CHECK_UNIT_TEMPLATE.format(
            servers=" ".join(units.servers),
            program=CHECK_PROGRAM_PATH,
            check=CHECK_TEXT_PATH,
            failure=CHECK_FAILURE_PATH,
            silence_seconds=service.silence_seconds,
        )
    return files | {path: text.encode() for path, text in texts.items()}


def add_wants_link(wanted_by: str, unit: str, unit_file: str) -> None:
    """Do what `systemctl add-wants` does, which refuses the generated unit of an init script."""
    link = Path(UNIT_DIR, f"{wanted_by}.wants", unit)
    if not link.is_symlink():
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(unit_file)


def enable_units(units: ServiceUnits, *, has_check: bool) -> None:
    """Make the units start when the node becomes active. Raises `OSError`."""
    for unit in units.to_enable:
        add_wants_link("active.target", unit["Id"], unit["FragmentPath"])
    if has_check:
        for name in ("active.target", *units.servers):
            add_wants_link(name, CHECK_UNIT, CHECK_UNIT_PATH)


def create_unit_accounts(units: ServiceUnits) -> None:
    """Create the missing users and groups that `User=` and `Group=` name in the operator's units.

    A package creates the accounts of its own units, and systemd does so for `DynamicUser=`.
    """
    for unit in units.all:
        if is_packaged_unit(unit) or unit.get("DynamicUser") == "yes":
            continue
        # In sysusers.d(5), "u NAME -" creates a user with any free ID, and "g NAME -" a group.
        for entry_type, key in (("u", "User"), ("g", "Group")):
            name = unit.get(key, "")
            if name and not name.isdecimal():
                run_program("systemd-sysusers", "--inline", f"{entry_type} {name} -")
