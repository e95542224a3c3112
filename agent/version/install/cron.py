"""Makes the jobs of the cron files in `files` run on the active node only, as part of the service.

cron itself runs on every node, because other jobs look after the node. So each job is moved into a
program of its own, and the cron file calls that program through a launcher. The `active-passive`
command imports this module too, so it must load on Windows.
"""

import re
import shlex

from agent.util.files import EXECUTABLE_PREFIXES
from agent.util.refusal import RefusalError
from agent.version.install.cron_schedule import find_schedule_mistake
from agent.version.install.own_files import iter_content
from agent.version.install.sources import Link, OperatorFiles

CRON_LAUNCHER_PATH = "/usr/local/lib/active-passive/run-cron-job"
CRON_JOBS_DIR = "/usr/local/lib/active-passive/cron"
SYSTEM_CRONTAB = "/etc/crontab"
ANACRONTAB = "/etc/anacrontab"
USER_CRONTABS_DIR = "/var/spool/cron/crontabs"

CRON_PERIODS = "hourly|daily|weekly|monthly|yearly"
CRON_PATH_PATTERN = re.compile(rf"/etc/cron(tab|\.(d|{CRON_PERIODS})/[^./][^/]*)")
CRON_VARIABLE_PATTERN = re.compile(r"""([A-Za-z_]\w*)\s*=\s*(["']?)(.*?)\2\s*""", re.ASCII)
CRON_JOB_PATTERN = re.compile(
    r"(?P<schedule>@\w+|[-*\d]\S*(\s+\S+){4})\s+(?P<user>\w[\w.@$-]*)\s+"
    r"(?P<command>(\\.?|[^%\\])+)(?P<input>%.*)?"  # cron sends the text after a % to the command.
)
NODE_JOB_PATTERN = re.compile(rf"\brun-parts\b.* /etc/cron\.({CRON_PERIODS})(?![\w.-])")
"""Matches the lines of /etc/crontab that run Debian's own directories, such as /etc/cron.daily."""
CRON_MAIL_VARIABLES = ("MAILTO", "MAILFROM", "CONTENT_TYPE", "CONTENT_TRANSFER_ENCODING")

CRON_FILE_HEADER = """\
# The cluster has written this file from the one in `files` of cluster.toml.
# Its jobs run only on the active node, and not between the commands `stop` and `start`.
"""
CRON_LAUNCHER = """\
#!/bin/sh
# Usage, as root: run-cron-job USER PROGRAM
# Runs a cron job of the service if this node is active. The job stops when the service stops.
PATH=/usr/bin:/bin systemctl is-active --quiet active.target || exit 0
if [ -z "${3-}" ]; then
    exec /usr/bin/systemd-run --quiet --collect --scope --slice=active.slice \\
        --property=After=active-disk.service --property=After=switch-gate.service \\
        --description="Cron job $2" "$0" "$1" "$2" in-scope
fi
# The cluster removes this file before it kills active.slice, so no job can slip in after the kill.
[ -e /run/bootstrap/starts ] || exit 0
# This file exists after `active-passive stop`, when an operator may be restoring the data.
[ ! -e /etc/tmpfiles.d/stop-of-cluster.conf ] || exit 0
# cron has applied PAM's limits, umask and priority for root, so ask PAM for those of the user.
limits=
if [ "$1" != root ]; then
    query='umask; echo nice $(nice); prlimit --raw --noheadings --output RESOURCE,SOFT,HARD'
    session=$(/usr/bin/su -s /bin/sh -c "$query" "$1" < /dev/null 2> /dev/null)
    limits=$(echo "$session" | sed -En 's/^([A-Z]+) (\\w+) (\\w+)$/--\\L\\1=\\2:\\3/p')
    umask $(echo "$session" | grep -x '0[0-7]*') > /dev/null
    renice $(echo "$session" | sed -n 's/^nice //p') -p $$ > /dev/null 2>&1
fi
HOME=$(getent passwd "$1" | cut -d : -f 6) LOGNAME=$1 exec ${limits:+prlimit $limits} \\
    /usr/bin/setpriv --reuid="$1" --regid="$(id -g "$1")" --init-groups "$2"
"""


def make_cron_refusal(message: str) -> RefusalError:
    """Return the error for a cron file whose jobs would not run."""
    return RefusalError("cron_job_would_not_run", message)


def get_cron_job_path(path: str) -> str:
    """Return the path of the program that takes over from a cron file."""
    return CRON_JOBS_DIR + path.removeprefix("/etc")


def render_cron_job(command: str, variables: dict[str, str]) -> str:
    """Return a script that runs a command of a crontab as cron does."""
    command = re.sub(r"\\([%\\])", r"\1", command)
    exports = (f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
    run = f'cd "$HOME" 2> /dev/null || cd /\nexec "$SHELL" -c {shlex.quote(command)}\n'
    return f"#!/bin/sh\n{''.join(exports)}{run}"


def parse_cron_job(line: str, location: str) -> re.Match[str]:
    """Return the fields of a line of a crontab, or raise `RefusalError`."""
    job = CRON_JOB_PATTERN.fullmatch(line)
    if not job:
        raise make_cron_refusal(
            f"{location} is not a valid cron job; write the time, the user and the command, as in"
            " `30 2 * * * root /opt/nightly.sh`"
        )
    if job["schedule"] == "@reboot":
        raise make_cron_refusal(
            f"the @reboot job in {location} would never run, because a node is passive when it"
            " boots; move its command into a systemd unit, and list that unit in `units`"
        )
    if mistake := find_schedule_mistake(job["schedule"], location):
        raise make_cron_refusal(mistake)
    return job


def number_crontab_lines(text: str) -> list[tuple[int, str]]:
    """Return the lines of a crontab with their numbers, except for blank lines and comments."""
    lines = enumerate(map(str.lstrip, text.split("\n")), start=1)
    return [(number, line) for number, line in lines if line and not line.startswith("#")]


def convert_crontab(path: str, text: str) -> dict[str, str]:
    """Return the text of a crontab that calls the launcher, and of its jobs' scripts, by path."""
    scripts = {}
    lines = []
    mistakes = []
    # The launcher runs as root, so variables such as BASH_ENV must reach only the jobs.
    variables = {"SHELL": "/bin/sh"}
    if path == SYSTEM_CRONTAB:
        lines.append("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
    for number, line in number_crontab_lines(text):
        if variable := CRON_VARIABLE_PATTERN.fullmatch(line):
            variables[variable[1]] = variable[3]
            if variable[1] in CRON_MAIL_VARIABLES:
                lines.append(line)
            continue
        try:
            job = parse_cron_job(line, f"line {number} of {path}")
        except RefusalError as error:
            mistakes.append(str(error))
            continue
        if "MAILTO" not in variables:
            lines.append(f"MAILTO={job['user']}")
        if path == SYSTEM_CRONTAB and NODE_JOB_PATTERN.search(line):
            lines.append(line)
            continue
        script = f"{get_cron_job_path(path)}.{number}"
        scripts[script] = render_cron_job(job["command"], variables)
        launch = shlex.join([CRON_LAUNCHER_PATH, job["user"], script])
        lines.append(f"{job['schedule']} root exec {launch}{job['input'] or ''}")
    if mistakes:
        raise make_cron_refusal(". Also, ".join(mistakes))
    if not scripts:
        return {}
    return {**scripts, path: CRON_FILE_HEADER + "".join(f"{line}\n" for line in lines)}


def refuse_own_anacron_jobs(text: str) -> None:
    """Raise `RefusalError` if an anacrontab has a job of the service that every node would run."""
    for job in re.findall(r"(?m)^[ \t]*[\d@].*", text):
        if not NODE_JOB_PATTERN.search(job) and "systemctl is-active" not in job:
            raise make_cron_refusal(
                f"the jobs in {ANACRONTAB} would run on every node; install each of them as a"
                " script in /etc/cron.daily, /etc/cron.weekly or /etc/cron.monthly instead"
            )


def convert_cron_file(path: str, content: bytes) -> dict[str, bytes]:
    """Return the files to install for an entry of `files`, or nothing if it has no cron job.

    Raises `RefusalError` if cron would not run the jobs.
    """
    directory, _, name = path.rpartition("/")
    if directory == USER_CRONTABS_DIR:
        raise make_cron_refusal(
            f"{path} cannot be limited to the active node; install the file as /etc/cron.d/NAME,"
            f" and put the user `{name}` before each command"
        )
    if path == ANACRONTAB:
        refuse_own_anacron_jobs(content.decode(errors="surrogateescape"))
    if not CRON_PATH_PATTERN.fullmatch(path) or not re.search(rb"(?m)^\s*[^\s#]", content):
        return {}
    if (valid_name := re.sub(r"[^A-Za-z0-9_-]", "-", name)) != name:
        raise make_cron_refusal(
            f"cron ignores {path} because of its name; install the file as {directory}/{valid_name}"
        )
    if path == SYSTEM_CRONTAB or directory == "/etc/cron.d":
        texts = convert_crontab(path, content.decode(errors="surrogateescape"))
        return {key: text.encode(errors="surrogateescape") for key, text in texts.items()}
    if not content.startswith(EXECUTABLE_PREFIXES):
        raise make_cron_refusal(f"cron cannot run {path}; begin the file with the line #!/bin/sh")
    program = get_cron_job_path(path)
    stub = f"#!/bin/sh\n{CRON_FILE_HEADER}exec {CRON_LAUNCHER_PATH} root {program}\n"
    return {program: content, path: stub.encode()}


def convert_cron_files(files: OperatorFiles) -> dict[str, bytes]:
    """Return what to install in place of the operator's cron files, and in addition to them."""
    converted: dict[str, bytes] = {}
    for path, source in files.items():
        if CRON_PATH_PATTERN.fullmatch(path) and not isinstance(source, Link):
            converted |= convert_cron_file(path, b"".join(iter_content(source)))
    return {CRON_LAUNCHER_PATH: CRON_LAUNCHER.encode(), **converted} if converted else {}
