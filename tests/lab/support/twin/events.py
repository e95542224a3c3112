"""The table of ordinary events that happen both to a cluster and to its twin.

An event is a function of a site and a service. It returns once its cause has gone, which may be
before the service is back. To add an event, write such a function, and add a row to `EVENTS`.
"""

import errno
import time
from collections.abc import Callable
from typing import NamedTuple

from tests.lab.support.twin.services import START_SECONDS
from tests.lab.support.twin.sites import run_on, try_run_on, wait_until

CHECK_FAILURE_SECONDS = 20
"""Within this time, a `check` that keeps failing has caused a failover."""
OVERLOAD_SECONDS = 2 * CHECK_FAILURE_SECONDS
RECOVERY_SECONDS = 3 * START_SECONDS
RECOVERY_TIMEOUT_SECONDS = 8 * RECOVERY_SECONDS
RECOVERY_FLAG = "needs-recovery"

# The daemon of an init script is the unit's oldest process, but systemd does not call it main.
FIND_PROCESSES = """
unit=$(systemctl show --property=Id --value '{unit}')
group=/sys/fs/cgroup$(systemctl show --property=ControlGroup --value "$unit")
systemctl is-active "$unit"
main=$(systemctl show --property=MainPID --value "$unit")
[ "$main" != 0 ] || main=$(sort -n "$group/cgroup.procs" | head -n 1)
"""
# A server with threads has one process. A worker that serves one request may have ended already.
CRASH_WORKER = """
for pid in $(sort -nr "$group/cgroup.procs"); do
    ! kill -SEGV "$pid" || exit 0
done
exit 1
"""
# systemd refuses more than five starts in ten seconds, also on a single server.
RESTART_SIX_TIMES = 'for _ in 1 2 3 4 5 6; do systemctl restart "$unit"; sleep 2.5; done'
# Installing the same version again runs the same maintainer scripts as an update does.
UPDATE_PACKAGES = """
set -f
names=$(dpkg-query --show {packages} | awk '$2 {{ print $1 }}')
DEBIAN_FRONTEND=noninteractive apt-get install --reinstall --yes $names
"""
# On Ubuntu, an update stops ssh.service, and only the next login through ssh.socket starts it.
START_AND_STOP_SSH = """
systemctl start ssh.service
systemctl stop ssh.service
"""
# Half of the recovery passes before systemd regards the unit as started, and half of it after.
# If the server is stopped before the end, its next start has to begin again.
INSTALL_RECOVERY = """
cat > /usr/local/sbin/recover << 'END'
#!/bin/sh
[ -e {flag} ] || exit 0
[ "$1" = after ] || exec sleep {seconds}
while read -r pid; do
    [ "$pid" = $$ ] || pids="$pids $pid"
done < "/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$$/cgroup)/cgroup.procs"
kill -STOP $pids
(sleep {seconds} && rm {flag}; kill -CONT $pids) &
END
chmod 755 /usr/local/sbin/recover
mkdir -p /etc/systemd/system/{unit}.d
cat > /etc/systemd/system/{unit}.d/recovery.conf << 'END'
[Service]
ExecStartPre=+/usr/local/sbin/recover before
ExecStartPost=+/usr/local/sbin/recover after
END
systemctl daemon-reload
"""


def run_for_unit(site, service, script):
    """Run a script on the serving machine, with the variables $unit, $group and $main."""
    site.run(FIND_PROCESSES.format(unit=service.unit) + script)


def make_script_event(script):
    """Return an event that consists of one script for `run_for_unit`."""
    return lambda site, service: run_for_unit(site, service, script)


def overload(site, service):
    """Keep the server from answering, on whichever machine gets the clients.

    Suspending its processes has the effect of a full queue, and leaves the host's processors free.
    """
    suspend = f"systemctl is-active '{service.unit}'; systemctl kill --signal=STOP '{service.unit}'"
    deadline = time.monotonic() + OVERLOAD_SECONDS
    while time.monotonic() < deadline:
        try_run_on(site.find_server(), suspend)
        time.sleep(2)
    for machine in site.machines:
        try_run_on(machine, f"systemctl kill --signal=CONT '{service.unit}'")


def cut_power(site, _service):
    machine = site.wait_for_server()
    site.power_off(machine)
    site.power_on(machine)


def reboot(site, _service):
    machine = site.wait_for_server()
    site.shut_down(machine)
    site.power_on(machine)


def recover_slowly(site, service):
    """Cut the power, after which the server needs several times `start_seconds` to start."""
    flag = f"{site.settings.service.directories[0]}/{RECOVERY_FLAG}"
    script = INSTALL_RECOVERY.format(flag=flag, seconds=RECOVERY_SECONDS // 2, unit=service.unit)
    for machine in site.machines:
        run_on(machine, script)
    site.run(f"touch {flag}")
    (flag_on_host,) = site.disk.rglob(RECOVERY_FLAG)
    cut_power(site, service)
    has_recovered = wait_until(lambda: not flag_on_host.exists(), RECOVERY_TIMEOUT_SECONDS)
    flag_on_host.unlink(missing_ok=True)
    assert has_recovered, "the recovery has not ended"


def update_packages(site, service):
    site.run(UPDATE_PACKAGES.format(packages=service.packages))


def fill_disk(site, _service):
    """Fill the disk that holds the data, and free the space after a while."""
    filler = site.disk / "filler"
    try:
        with filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
    time.sleep(CHECK_FAILURE_SECONDS)
    filler.unlink()


def change_password(site, service):
    """Change the administrator's password, which the next start or the `check` might need."""
    site.run(service.password_script)
    run_for_unit(site, service, 'systemctl restart "$unit"')
    time.sleep(CHECK_FAILURE_SECONDS)


class Event(NamedTuple):
    """Something that happens to a server in its ordinary life."""

    apply: Callable
    may_fail_over: bool = True
    may_kill: bool = False  # A suspended server cannot stop in time, which `status` then reports.
    is_for_all: bool = True  # If false, the event happens only to the services that name it.


EVENTS = {
    "nothing": Event(lambda _site, _service: None, may_fail_over=False),
    "reload": Event(make_script_event('systemctl reload-or-restart "$unit"'), may_fail_over=False),
    "log_rotation": Event(
        make_script_event("logrotate --force /etc/logrotate.conf"), may_fail_over=False
    ),
    "restarts": Event(make_script_event(RESTART_SIX_TIMES), may_fail_over=False),
    "package_update": Event(update_packages, may_fail_over=False),
    "ssh_stop": Event(make_script_event(START_AND_STOP_SSH), may_fail_over=False, is_for_all=False),
    "kill": Event(make_script_event('kill -KILL "$main"')),
    "clean_exit": Event(make_script_event('kill -TERM "$main"')),
    "worker_crash": Event(make_script_event(CRASH_WORKER)),
    "reboot": Event(reboot),
    "power_cut": Event(cut_power),
    "full_disk": Event(fill_disk),
    "new_password": Event(change_password, may_fail_over=False),
    "overload": Event(overload, may_kill=True),
    "long_recovery": Event(recover_slowly, may_kill=True),
}


def list_event_names(service):
    """Return the names of the events that happen to a service, in the order of the table."""
    if service.events is None:
        return [name for name, event in EVENTS.items() if event.is_for_all]
    return sorted(service.events, key=list(EVENTS).index)
