"""Run random jobs on a real systemd while the role moves, and check when each of their units ran.

    python -m tests.lab.experiments.job_events 30 100    # runs the seeds 100 to 129

Each seed installs several jobs at once, because timers need real time. The role leaves and returns
to the same container, which is when systemd would catch up on runs. Each timer has a twin that is
not part of the service, and so shows what plain systemd does. This needs root and
tests/own_machine.sh.
"""

import random
import sys
import time
from collections import Counter
from itertools import zip_longest
from typing import NamedTuple

from deploy.lab import rootfs
from tests.lab.experiments.unit_events import Machine

JOBS_PER_CASE = 8
SETUP_SECONDS = 8
"""The time from drawing a case until its first calendar job can be due."""
DUE_WINDOW_SECONDS = 24
QUIET_SECONDS = 7
"""The role stays for this long at the start and at the end. Every relative timer fires sooner."""
FAILBACK_MARGIN_SECONDS = 5
"""This replaces the time that the agent allows for a handover, so that failbacks find a gap."""
MAX_FAILBACK_SECONDS = 6
UNIT_DIRECTORY = "/etc/systemd/system"
JOINS_SERVICE = "[Install]\nWantedBy=active.target\n[Unit]\nPartOf=active.target\n"

WORK_SCRIPT = """
echo "$1 began $(date +%s.%N)" >> /run/work.log
sleep "$2"
echo "$1 ended $(date +%s.%N)" >> /run/work.log
"""

AGENT_FUNCTIONS = (
    f"MARGIN_SECONDS = {FAILBACK_MARGIN_SECONDS}"
    + """
from agent.features.missed_jobs import update_job_schedule
from agent.protocol.job_schedule import JobSchedule
from agent.protocol.rank import Rank, Tier
from agent.rules.cycle import choose_trigger_effect
from agent.rules.job_tracking import track_jobs
from agent.rules.job_wait import update_job_wait
from agent.rules.observation import CycleView, Observation
from agent.service.controller import StatusQueryResult
from agent.service.query import refresh_service_status

def patch_agent(**replacements):
    modules = [vars(module) for name, module in sys.modules.items() if name.startswith("agent.")]
    for name, value in replacements.items():
        owners = [module for module in modules if name in module]
        assert owners, name
        for module in owners:
            module[name] = value

patch_agent(MIN_LOST_RUN_WARNING_SECONDS=0)
# The election repeats a call that a busy systemd leaves unanswered, but these functions do not.
patch_agent(SYSTEMD_QUERY_TIMEOUT_SECONDS=60, SYSTEMD_COMMAND_TIMEOUT_SECONDS=60)
schedule = JobSchedule()
job_wait = None

def observe_jobs(term, move):
    '''Apply the rules for jobs as a serving node does. `move` is "failback", "request" or "".'''
    global schedule, job_wait
    executor = make_executor()
    patch_agent(compute_gap_seconds=lambda *_: MARGIN_SECONDS)
    controller = executor.service
    service = refresh_service_status(paths, controller.units)
    controller.last_query_result = StatusQueryResult(0, service)
    observation = Observation(time.monotonic(), time.time(), True, service=service)
    rank = Rank(Tier.NORMAL, 0, 1)
    state = SimpleNamespace(role="serving", has_role=True, term=term, rank=rank, job_wait=job_wait)
    local_service = executor.context.service._replace(job_schedule=schedule)
    context = executor.context._replace(service=local_service)
    context = track_jobs(context, state, observation)
    tier = Tier.NORMAL if move == "failback" else Tier.PREFERRED
    view = CycleView(observation, {"node2": SimpleNamespace(rank=Rank(tier, 0, 0))})
    job_wait = update_job_wait(
        context, state, view, successor=move and "node2", has_outage=False
    )
    if effect := choose_trigger_effect(job_wait, service):
        executor.execute(effect)
    result = SimpleNamespace(state=state, context=context, view=CycleView(observation))
    schedule, found = update_job_schedule(result)
    idle = [each for each in service.warnings if each.code == "timer_never_due"]
    return {
        "state": service.state,
        "faults": [*service.failed_units, *service.stopped_units],
        "warnings": [each.code for each in service.warnings if each not in idle],
        "idle": [each.message.split()[0] for each in idle],
        "running": service.running_jobs,
        "awaited": job_wait.jobs if job_wait else [],
        "may_move": not (job_wait and job_wait.delays_handover),
        "found": sorted(found),
        "lost": sorted(schedule.lost_runs),
    }

def end_job_wait():
    global job_wait
    job_wait = None
"""
)

ODD_ARGUMENTS = (
    "",
    r'"GET / HTTP/1.0\r\n\r\n"',
    r'"Dear customer,\n\nId=other.service\nActiveState=failed\n"',
    r'"a } ; { path=/bin/sleep ; b"',
    r'"\x0b\u2028"',
)
"""Further arguments of a command, which `systemctl show` prints without escaping them."""

SERVICE_TEMPLATES = (
    "ExecStart={command}",
    "Type=exec\nExecStart={command}",
    "Type=oneshot\nExecStart={command}",
    "Type=oneshot\nExecStartPre={command}\nExecStart=/bin/true",
    "Type=oneshot\nExecStart=/bin/true\nExecStartPost={command}",
    "Type=forking\nExecStart=/bin/sh -c '\"$$@\" &' sh {command}",
)
"""The ways in which a unit can do its work."""

TIMER_SETTINGS = ("", "Persistent=true", "Persistent=false", "RandomizedDelaySec=1")

RELATIVE_SETTINGS = (
    "OnActiveSec=3",
    "OnActiveSec=3\nOnUnitActiveSec=1d",
    "OnBootSec=1\nOnUnitActiveSec=1d",
    "OnBootSec=1\nOnUnitActiveSec=4",
    "OnActiveSec=1\nOnUnitInactiveSec=4",
    "OnUnitActiveSec=4",
    "OnUnitInactiveSec=4",
)
"""The last two run only if the timer pulls in its job."""

KINDS = ("calendar",) * 5 + ("relative",) * 3 + ("path", "by hand")
EVENTS = ("crash",) * 5 + ("failback",) * 3 + ("requested move", "cancelled move")


class Move(NamedTuple):
    """One time that the role left and returned, and the units whose runs were then found lost."""

    kind: str
    polled_at: float  # The start of the agent's last look at the jobs.
    demoted_at: float
    promoting_at: float
    promoted_at: float
    reported: list[str]


class Job:
    """A random job with up to two steps. A calendar timer is due once."""

    def __init__(self, name, rng, earliest_due):
        self.name = name
        self.kind = rng.choice(KINDS)
        self.trigger = f"{name}.path" if self.kind == "path" else f"{name}.timer"
        self.units = {self.trigger, f"{name}.service"}
        self.due_at = int(earliest_due) + rng.randrange(DUE_WINDOW_SECONDS)
        self.parts = [name, *(f"{name}-step{i}" for i in range(rng.randrange(3)))]
        self.files = {}
        self.aliases = {}
        for part in self.parts:
            command = f"/bin/sh /opt/work.sh {part} {rng.choice([0.2, 0.7, 1.5])}"
            command += f" {rng.choice(ODD_ARGUMENTS)}"
            settings = rng.choice(SERVICE_TEMPLATES).format(command=command)
            self.files[f"{part}.service"] = f"[Service]\n{settings}\n"
        for index, step in enumerate(self.parts[1:], start=1):
            dependency = self.pick_name(step, rng)
            lines = f"{rng.choice(['Wants', 'Requires'])}={dependency}\n"
            lines += rng.choice(["", f"After={dependency}\n", f"Before={dependency}\n"])
            self.add_settings(f"{rng.choice(self.parts[:index])}.service", f"[Unit]\n{lines}", rng)
        ties = ["", "PartOf=active.target", f"PartOf={self.trigger}"]
        self.add_settings(f"{name}.service", f"[Unit]\n{rng.choice(ties)}\n", rng)

        due = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.due_at))
        self.settings = {
            "calendar": f"OnCalendar=2199-01-01\nOnCalendar={due}",
            "relative": rng.choice(RELATIVE_SETTINGS),
            "path": f"PathModified=/run/{name}",
            "by hand": "OnCalendar=2199-01-01",
        }[self.kind]
        text = JOINS_SERVICE + rng.choice(["", f"Requires={name}.service\n"])
        text += "[Path]\n" if self.kind == "path" else "[Timer]\nAccuracySec=10ms\n"
        self.files[self.trigger] = f"{text}Unit={self.pick_name(name, rng)}\n{self.settings}\n"
        if self.kind != "path":
            self.add_settings(self.trigger, f"[Timer]\n{rng.choice(TIMER_SETTINGS)}\n", rng)

    @property
    def has_twin(self):
        return self.kind in ("calendar", "relative")

    def install(self, machine, rename=str):
        """Write the job's files, with their names and contents passed through `rename`."""
        for path, text in self.files.items():
            machine.write(f"{UNIT_DIRECTORY}/{rename(path)}", rename(text))
        for alias, name in self.aliases.items():
            (machine.container.root / UNIT_DIRECTORY[1:] / rename(alias)).symlink_to(rename(name))

    def to_twin(self, text):
        """Turn a name or a file of this job into that of its twin."""
        text = text.replace(JOINS_SERVICE, "[Unit]\n").replace("PartOf=active.target", "")
        return text.replace(self.name, f"{self.name}-twin")

    def pick_name(self, part, rng):
        """Return the name of a part's unit, or a new alias for it."""
        if rng.random() < 0.7:
            return f"{part}.service"
        self.aliases[f"{part}-alias.service"] = f"{part}.service"
        return f"{part}-alias.service"

    def add_settings(self, unit, text, rng):
        """Append settings to a unit's file, or to a drop-in."""
        path = rng.choice([unit, f"{unit}.d/override.conf"])
        self.files[path] = self.files.get(path, "") + text


def list_times(log, part, kind):
    return [float(at) for name, event, at in log if (name, event) == (part, kind)]


class Case:
    """A server and several random jobs on a node that loses and regains the role."""

    def __init__(self, machine, seed, job_count=JOBS_PER_CASE):
        self.machine = machine
        self.seed = seed
        self.rng = random.Random(seed)
        earliest_due = time.time() + SETUP_SECONDS
        self.jobs = [Job(f"job{seed}x{i}", self.rng, earliest_due) for i in range(job_count)]
        self.term = 100 * seed + 1
        self.first_served_at = self.polled_at = self.settled_at = 0.0
        self.moves = []
        self.counts = Counter()

    def set_up(self):
        """Install the units, take the role, and start the twins."""
        # A unit that multi-user.target wants keeps systemd from unloading the others.
        server = f"{JOINS_SERVICE}[Service]\nExecStart=tail -f /dev/null\n"
        server += "[Install]\nWantedBy=multi-user.target\n"
        self.machine.write(f"{UNIT_DIRECTORY}/job{self.seed}xweb.service", server)
        self.machine.write("/opt/work.sh", WORK_SCRIPT)
        for job in self.jobs:
            job.install(self.machine)
            job.install(self.machine, job.to_twin)
        names = " ".join(job.trigger for job in self.jobs)
        self.machine.run(f": > /run/work.log; systemctl enable job{self.seed}xweb.service {names}")
        self.machine.call_agent("run_cycle", "")
        self.promote()
        self.first_served_at = time.time()
        twins = " ".join(job.to_twin(job.trigger) for job in self.jobs if job.has_twin)
        self.machine.run(f"systemctl start --no-block {twins}")

    def promote(self):
        self.term += 1
        self.machine.call_agent("end_job_wait")
        self.machine.call_agent("start", self.term)
        self.machine.run("systemctl start active.target")
        self.machine.call_agent("serve")
        return self.observe()

    def observe(self, move=""):
        """Run one cycle, and check that the agent finds nothing wrong with the service."""
        self.polled_at = time.time()
        report = self.machine.call_agent("observe_jobs", self.term, move)
        is_healthy = report["state"] == "running" and not report["faults"] + report["warnings"]
        assert is_healthy, f"case {self.seed}: {self.moves}: {report}"
        return report

    def serve(self, seconds):
        """Run cycles for some time, and return the last one's report."""
        deadline = time.time() + seconds
        while time.time() < deadline:
            time.sleep(0.2)
            report = self.observe()
        return report

    def start_unscheduled_jobs(self):
        """Start some of the jobs that have no due times."""
        for job in self.jobs:
            commands = {
                "path": f"echo >> /run/{job.name}",
                "by hand": f"systemctl start --no-block {job.name}.service",
            }
            if job.kind in commands and self.rng.random() < 0.6:
                self.machine.run(commands[job.kind])

    def wait_for_jobs(self, move):
        """Return whether the agent lets the role move. A failback's successor may leave first."""
        deadline = time.time() + (MAX_FAILBACK_SECONDS if move == "failback" else 60)
        while not self.observe(move)["may_move"]:
            if time.time() > deadline:
                assert move == "failback", f"case {self.seed}: a requested move never takes place"
                return False
            time.sleep(0.2)
        return True

    def apply_random_event(self):
        """Move the role away and back, unless the move is called off."""
        event = self.rng.choice(EVENTS)
        passive_seconds = self.rng.uniform(0.5, 2)
        move = "failback" if event == "failback" else "request"
        if event != "crash" and (not self.wait_for_jobs(move) or event == "cancelled move"):
            self.counts["cancelled moves"] += 1
            self.machine.call_agent("end_job_wait")
            return
        self.counts[{"crash": "crashes"}.get(event, f"{event}s")] += 1
        polled_at = self.polled_at
        self.machine.call_agent("demote")
        demoted_at = time.time()
        time.sleep(passive_seconds)
        promoting_at = time.time()
        reported = self.promote()["found"]
        self.moves.append(Move(event, polled_at, demoted_at, promoting_at, time.time(), reported))

    def find_interruption_violations(self, job, log):
        """Yield what is wrong with the runs that were cut off, whatever had started them."""
        for part in job.parts:
            began, ended = (list_times(log, part, kind) for kind in ("began", "ended"))
            for start, next_start in zip_longest(began, began[1:], fillvalue=float("inf")):
                move = next((move for move in self.moves if start < move.demoted_at), None)
                if move is None or any(start < end < next_start for end in ended):
                    continue
                self.counts["interrupted runs"] += 1
                # Without a due time, nothing announces a run that begins after the last look.
                is_announced = job.kind == "calendar" or job.settings.startswith("OnActiveSec=3")
                if move.kind != "crash":
                    yield f"a {move.kind} cut it off"
                elif job.units.isdisjoint(move.reported):
                    self.counts["runs that began just before a crash"] += 1
                    if is_announced or start < move.polled_at:
                        yield "a crash cut it off, and it was not reported"
        for move in self.moves:
            was_prompt = move.promoted_at - move.polled_at < FAILBACK_MARGIN_SECONDS
            if move.kind == "failback" and was_prompt and job.units & {*move.reported}:
                yield "a failback cost a run"
            if move.kind != "crash" and f"{job.name}.service" in move.reported:
                yield "it was reported as interrupted by a planned move"

    def find_calendar_violations(self, job, log, report):
        """Yield what is wrong with the one run of a calendar timer."""
        times = [float(at) for part, _, at in log if part in job.parts]
        is_complete = all(list_times(log, part, "ended") for part in job.parts)
        reports = [move for move in self.moves if job.units & {*move.reported}]
        twin_starts = list_times(log, job.to_twin(job.name), "began")
        if max(len(list_times(log, part, "began")) for part in job.parts) > 1:
            yield "a part ran twice"
        if times and min(times) < job.due_at:
            yield "a part ran before it was due"
        if times and any(move.demoted_at < job.due_at < move.promoting_at for move in self.moves):
            yield "it ran although it was due while the node was passive"
        if job.due_at > self.first_served_at + 1:
            if not any(start >= job.due_at for start in twin_starts):
                yield "plain systemd did not run it"
            if not is_complete and not reports:
                yield "it did not finish, and was not reported"
        if is_complete and any(max(times) < move.polled_at - 0.5 for move in reports):
            yield "it finished, and was reported as lost"
        if reports and not is_complete and job.units.isdisjoint(report["lost"]):
            yield "its warning ended although it has not succeeded"

    def find_relative_violations(self, job, log, report):
        """Yield how a relative timer differs from its twin, apart from starting anew."""
        starts = list_times(log, job.name, "began")
        twin_starts = list_times(log, job.to_twin(job.name), "began")
        if bool(starts) != bool(twin_starts):
            yield f"it ran {len(starts)} times, and under plain systemd {len(twin_starts)} times"
        if (job.trigger in report["idle"]) == bool(twin_starts):
            yield "the warning that it has no next time is wrong or missing"
        # The twins start later, so each timer is counted from its own first run.
        first_counts = [
            sum(start < each[0] + QUIET_SECONDS for start in each) for each in (starts, twin_starts)
        ]
        if abs(first_counts[0] - first_counts[1]) > (len(twin_starts) > 1):
            yield f"before the first move, it and its twin ran {first_counts} times"
        if len(twin_starts) > 2 and max(starts, default=0) < self.settled_at:
            yield "it has stopped repeating"
        if job.settings.startswith("OnActiveSec=3"):
            for move, following in zip(self.moves, self.moves[1:], strict=False):
                was_due = move.promoted_at + 4 < following.promoting_at
                has_run = any(
                    move.promoting_at < float(at) < following.demoted_at
                    for part, _, at in log
                    if part in job.parts
                )
                if was_due and not has_run and job.units.isdisjoint(following.reported):
                    yield "it was due, and neither ran nor was reported"

    def find_violations(self, job, log, report):
        yield from self.find_interruption_violations(job, log)
        if job.kind == "calendar":
            yield from self.find_calendar_violations(job, log, report)
        elif job.kind == "relative":
            yield from self.find_relative_violations(job, log, report)

    def repeat_lost_runs(self, lost):
        """Start the reported jobs by hand, which must end their warnings."""
        for job in self.jobs:
            if job.units & {*lost}:
                self.machine.run(f"systemctl start --no-block {job.name}.service")
        deadline = time.time() + 30
        while lost := self.serve(0.1)["lost"]:
            assert time.time() < deadline, f"case {self.seed}: the warnings stay for {lost}"

    def tear_down(self):
        self.machine.call_agent("demote")
        self.machine.run(
            f"systemctl stop 'job{self.seed}x*';"
            f" cd {UNIT_DIRECTORY}; rm -rf job{self.seed}x* */job{self.seed}x*"
            " /etc/bootstrap/stopped /etc/bootstrap/service;"
            " systemctl daemon-reload; systemctl reset-failed"
        )

    def run(self):
        """Move the role at random until all jobs were due. Return counts of what has happened."""
        try:
            self.set_up()
            self.serve(QUIET_SECONDS + 1)
            while not self.moves or time.time() < max(job.due_at for job in self.jobs) + 1.5:
                self.start_unscheduled_jobs()
                self.serve(self.rng.uniform(0.5, 3))
                self.apply_random_event()
            self.settled_at = time.time()
            report = self.serve(QUIET_SECONDS + 2)
            log = [line.split() for line in self.machine.run("cat /run/work.log").splitlines()]
            self.repeat_lost_runs(report["lost"])
        finally:
            self.tear_down()
        violations = [
            f"{job.name}, due at {job.due_at}: {violation}\n{job.files}\n"
            f"{[entry for entry in log if entry[0].startswith(job.name)]}"
            for job in self.jobs
            for violation in self.find_violations(job, log, report)
        ]
        assert not violations, "\n".join([f"case {self.seed}: {self.moves}", *violations])
        self.counts.update(f"{job.kind} jobs" for job in self.jobs)
        self.counts["reports"] = sum(len(move.reported) for move in self.moves)
        self.counts["cases"] = 1
        return self.counts


def create_machine(suite):
    """Boot a container in a time zone whose summer time is its standard time."""
    machine = Machine(suite, AGENT_FUNCTIONS)
    machine.run("ln -sf /usr/share/zoneinfo/Europe/Dublin /etc/localtime")
    return machine


def main(count, first=0, suite=""):
    machine = create_machine(suite or rootfs.get_host_codename())
    totals = Counter()
    for seed in range(int(first), int(first) + int(count)):
        try:
            counts = Case(machine, seed).run()
            totals += counts
            print(f"{seed}: {dict(counts)}", flush=True)
        except AssertionError as error:
            print(f"WRONG: {error}", flush=True)
    print(f"Correct: {dict(sorted(totals.items()))}")


if __name__ == "__main__":
    main(*sys.argv[1:])
