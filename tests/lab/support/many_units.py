"""Write a service with as many workers and timers as a real application has."""

from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree

TIMER_SHARE = 0.4
BOOT_LOG = "/var/log/boots"
WEB_UNIT = """\
[Service]
ExecStart=/usr/bin/python3 -m http.server -d /srv/web 8080
Restart=on-failure
"""
WORKER_UNIT = "[Service]\nExecStart=/usr/bin/tail -f /dev/null\nRestart=on-failure\n"
NIGHTLY_TIMER = "[Timer]\nOnCalendar=*-02-29 03:00\n"
NIGHTLY_JOB = """\
[Unit]
After=web.service
[Service]
Type=oneshot
ExecStart=/usr/bin/test ! -e /run/jobs-fail
"""
BOOT_TIMER = "[Timer]\nOnBootSec=1\nAccuracySec=1s\n"
BOOT_JOB = f"[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo $$CLUSTER_TERM >> {BOOT_LOG}'\n"
CLUSTER_TOML = """\
ports = ["8080"]
disk_gib = 4

[service]
units = {units}
directories = ["/var/lib/app"]
files = {{ "/srv/web/index.html" = "index.html" }}
check = "http://localhost:8080/"
"""


def create_large_service(directory, count, suite=""):
    """Return a lab, not yet running, whose service has `count` entries in `units`.

    One is a web server. Of the timers, the first has `OnBootSec=`, and its job logs the term.
    """
    timer_count = round(count * TIMER_SHARE)
    listed = {"web.service": WEB_UNIT}
    jobs = {}
    for number in range(1, count - timer_count):
        listed[f"worker{number}.service"] = WORKER_UNIT
    for number in range(timer_count):
        listed[f"job{number}.timer"] = NIGHTLY_TIMER if number else BOOT_TIMER
        jobs[f"job{number}.service"] = NIGHTLY_JOB if number else BOOT_JOB
    config = CLUSTER_TOML.format(units=list(listed))
    write_tree(directory, {**listed, **jobs, "index.html": "first\n", "cluster.toml": config})
    return ServiceLab(directory, suite)


def list_boot_job_terms(lab, name):
    """Return the term of each run that the timer with `OnBootSec=` has started on a node."""
    log = lab.get_root(name) / BOOT_LOG.lstrip("/")
    return log.read_text().split() if log.exists() else []
