"""Run random jobs on a real systemd while the role moves, and check when each of their units ran.

    python -m tests.lab.experiments.job_events 30 100    # runs the seeds 100 to 129

Each seed installs several jobs at once, because timers need real time. The role leaves and returns
to the same container, which is when systemd would catch up on runs. This needs root and
tests/own_machine.sh.
"""

import random
import sys
import time
from collections import Counter

from deploy.lab import rootfs
from tests.lab.experiments.unit_events import Machine

JOBS_PER_CASE = 10
SETUP_SECONDS = 6
"""The time from drawing a case until its first job can be due."""
DUE_WINDOW_SECONDS = 12
UNIT_DIRECTORY = "/etc/systemd/system"
JOINS_SERVICE = "[Install]\nWantedBy=active.target\n[Unit]\nPartOf=active.target\n"

WORK_SCRIPT = """
echo "$1 began $(date +%s.%N)" >> /run/work.log
sleep "$2"
echo "$1 ended $(date +%s.%N)" >> /run/work.log
"""

AGENT_FUNCTIONS = """
schedule = loader.TimerSchedule()
job_wait = None

def observe_jobs(term, has_successor):
    '''Apply the agent's rules for jobs as one cycle of a serving node does.'''
    global schedule, job_wait
    executor = make_executor()
    controller = executor.service
    service = loader.refresh_service_status(paths, controller.units)
    controller.last_query_result = loader.StatusQueryResult(0, service)
    observation = loader.Observation(time.monotonic(), time.time(), True, service=service)
    view = loader.CycleView(observation)
    local_service = executor.context.service._replace(job_due_times=schedule.job_due_times)
    context = executor.context._replace(service=local_service)
    if schedule.term == term:
        context = loader.refresh_job_due_times(context, observation)
    state = SimpleNamespace(role="serving", has_role=True, term=term, job_wait=job_wait)
    job_wait = loader.update_job_wait(
        context, state, view, has_successor=has_successor, has_outage=False
    )
    if effect := loader.choose_trigger_effect(job_wait, service):
        executor.execute(effect)
    result = SimpleNamespace(state=state, context=context, view=view)
    schedule = loader.update_timer_schedule(schedule, result)
    missed = [timer for timer, job in schedule.missed_jobs.items() if time.time() < job.warn_until]
    return {
        "state": service.state,
        "faults": [*service.failed_units, *service.stopped_units],
        "warnings": [each.code for each in service.warnings if each.code != "job_interrupted"],
        "running": service.running_jobs,
        "awaited": job_wait.jobs if job_wait else [],
        "missed": missed,
    }

def end_job_wait():
    global job_wait
    job_wait = None
"""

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


class Job:
    """A random job with a timer that is due once, and up to two steps."""

    def __init__(self, name, rng, earliest_due):
        self.name = name
        self.timer = f"{name}.timer"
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
        ties = ["", "PartOf=active.target", f"PartOf={self.timer}"]
        self.add_settings(f"{name}.service", f"[Unit]\n{rng.choice(ties)}\n", rng)

        due = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.due_at))
        timer = JOINS_SERVICE + rng.choice(["", "", f"Requires={name}.service\n"])
        timer += f"[Timer]\nUnit={self.pick_name(name, rng)}\nAccuracySec=10ms\n"
        self.files[self.timer] = f"{timer}OnCalendar=2199-01-01\nOnCalendar={due}\n"
        self.add_settings(self.timer, f"[Timer]\n{rng.choice(TIMER_SETTINGS)}\n", rng)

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


class Case:
    """A server and several random jobs on a node that loses and regains the role."""

    def __init__(self, machine, seed, job_count=JOBS_PER_CASE):
        self.machine = machine
        self.seed = seed
        self.rng = random.Random(seed)
        earliest_due = time.time() + SETUP_SECONDS
        self.jobs = [Job(f"job{seed}x{i}", self.rng, earliest_due) for i in range(job_count)]
        self.term = 10 * seed + 1
        self.history = []
        self.first_served_at = 0.0
        self.reported_timers = set()
        self.passive_periods = []
        self.planned_moves = []  # the periods from the end of a wait until the node is passive
        self.crashes = []

    def set_up(self):
        """Install the units, and take the role."""
        # A unit that multi-user.target wants keeps systemd from unloading the others.
        server = f"{JOINS_SERVICE}[Service]\nExecStart=tail -f /dev/null\n"
        server += "[Install]\nWantedBy=multi-user.target\n"
        self.machine.write(f"{UNIT_DIRECTORY}/job{self.seed}xweb.service", server)
        self.machine.write("/opt/work.sh", WORK_SCRIPT)
        for job in self.jobs:
            for path, text in job.files.items():
                self.machine.write(f"{UNIT_DIRECTORY}/{path}", text)
            for alias, name in job.aliases.items():
                (self.machine.container.root / UNIT_DIRECTORY[1:] / alias).symlink_to(name)
        timers = " ".join(job.timer for job in self.jobs)
        self.machine.run(f": > /run/work.log; systemctl enable job{self.seed}xweb.service {timers}")
        self.machine.call_agent("run_cycle", "")
        self.promote(passive_since=0)
        self.first_served_at = time.time()

    def promote(self, passive_since):
        self.passive_periods.append((passive_since, time.time()))
        self.term += 1
        self.machine.call_agent("end_job_wait")
        self.machine.call_agent("start", self.term)
        self.machine.run("systemctl start active.target")
        self.machine.call_agent("serve")
        self.observe()

    def observe(self, *, has_successor=False):
        """Run one cycle, and check that the agent finds nothing wrong with the service."""
        report = self.machine.call_agent("observe_jobs", self.term, has_successor)
        is_healthy = report["state"] == "running" and not report["faults"] + report["warnings"]
        assert is_healthy, f"case {self.seed}: {self.history}: {report}"
        self.reported_timers.update(report["missed"])
        return report

    def serve(self, seconds):
        deadline = time.time() + seconds
        while time.time() < deadline:
            self.observe()
            time.sleep(0.2)

    def move_role(self, periods, since):
        """Demote the node, leave it passive for a while, and promote it again."""
        self.machine.call_agent("demote")
        demoted_at = time.time()
        periods.append((since, demoted_at))
        time.sleep(self.rng.uniform(0.5, 2))
        self.promote(demoted_at)

    def apply_random_event(self):
        event = self.rng.choice(["crash", "planned move", "planned move", "cancelled move"])
        self.history.append(f"{event} at {time.time():.1f}")
        if event == "crash":
            self.move_role(self.crashes, since=time.time() - 1)
            return
        polled_at = time.time()
        while self.observe(has_successor=True)["awaited"]:
            polled_at = float("inf")  # The triggers are paused, so no job can start unseen.
            time.sleep(0.2)
        if event == "planned move":
            self.move_role(self.planned_moves, since=polled_at)
        else:
            self.machine.call_agent("end_job_wait")

    def find_violations(self, job, log):
        """Yield what is wrong with the runs of one job."""
        entries = [(part, kind, float(at)) for part, kind, at in log if part in job.parts]
        starts = Counter(part for part, kind, _ in entries if kind == "began")
        ends = Counter(part for part, kind, _ in entries if kind == "ended")
        times = [at for _, _, at in entries]
        is_complete = ends.keys() == set(job.parts)
        is_reported = job.timer in self.reported_timers

        def overlaps(periods):
            return any(start <= max(times) and job.due_at <= end for start, end in periods)

        if max(starts.values(), default=0) > 1:
            yield "a part ran twice"
        if times and min(times) < job.due_at:
            yield "a part ran before it was due"
        if times and any(start < job.due_at < end for start, end in self.passive_periods):
            yield "it ran although it was due while the node was passive"
        if not is_complete and not is_reported and job.due_at > self.first_served_at:
            yield "it did not finish, and was not reported"
        # A job can start between the last poll and the demotion, and a crash can come at any time.
        unseen_periods = [(start - 1, end) for start, end in self.crashes + self.planned_moves]
        was_at_risk = any(
            job.due_at <= end and start <= job.due_at + 8 for start, end in unseen_periods
        )
        if times and not is_complete and not was_at_risk:
            yield "a planned move cut it off"
        if is_complete and is_reported and not overlaps(unseen_periods):
            yield "it finished, and was reported as missed"

    def tear_down(self):
        self.machine.call_agent("demote")
        self.machine.run(
            f"cd {UNIT_DIRECTORY}; rm -rf job{self.seed}x* */job{self.seed}x*"
            " /etc/bootstrap/stopped /etc/bootstrap/service;"
            " systemctl daemon-reload; systemctl reset-failed"
        )

    def run(self):
        """Move the role at random until all jobs were due. Return how many ran and were missed."""
        try:
            self.set_up()
            while time.time() < max(job.due_at for job in self.jobs) + 1.5:
                self.serve(self.rng.uniform(1, 4))
                self.apply_random_event()
            self.serve(1.5)
            while self.observe()["running"]:
                time.sleep(0.2)
            log = [line.split() for line in self.machine.run("cat /run/work.log").splitlines()]
        finally:
            self.tear_down()
        violations = [
            f"{job.name}, due at {job.due_at}: {violation}\n{job.files}\n"
            f"{[entry for entry in log if entry[0] in job.parts]}"
            for job in self.jobs
            for violation in self.find_violations(job, log)
        ]
        context = f"case {self.seed}: {self.history}; passive: {self.passive_periods}"
        assert not violations, "\n".join([context, *violations])
        started_parts = {part for part, _, _ in log}
        started = sum(job.name in started_parts for job in self.jobs)
        missed = sum(job.timer in self.reported_timers for job in self.jobs)
        return started, missed


def create_machine(suite):
    """Boot a container in a time zone whose summer time is its standard time."""
    machine = Machine(suite, AGENT_FUNCTIONS)
    machine.run("ln -sf /usr/share/zoneinfo/Europe/Dublin /etc/localtime")
    return machine


def main(count, first=0, suite=""):
    machine = create_machine(suite or rootfs.get_host_codename())
    for seed in range(int(first), int(first) + int(count)):
        try:
            started, missed = Case(machine, seed).run()
            print(f"{seed}: {started} jobs started, {missed} reported as missed", flush=True)
        except AssertionError as error:
            print(f"WRONG: {error}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
