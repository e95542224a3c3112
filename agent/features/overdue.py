"""What should happen again and again, and has not for too long: people are told."""

import json
import re
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.facts.release import PATCH_SECONDS
from agent.node.feature import Feature
from agent.node.machine import Machine
from agent.node.patch import patched_here
from agent.promises.members import Condition
from agent.rules.effects import Outcome
from agent.software.update import ASKED_AGAIN_SECONDS
from agent.tools.clocks import utc
from agent.tools.files import read_mark, write_if_possible
from agent.tools.json_codec import json_array, read_json, to_json

HOUR_SECONDS, DAY_SECONDS = 3600.0, 86_400.0
SUPPORTED_UNTIL = {
    "jammy": "2027-06-01",
    "bookworm": "2028-06-30",
    "noble": "2029-05-31",
    "trixie": "2030-06-30",
}
"""The last day of free security updates; the package `distro-info-data` has these dates."""

UBUNTU_PRO = "var/lib/ubuntu-advantage/private/machine-token.json"
"""Exists with a subscription, which adds five years."""


@json_array
class Failing(NamedTuple):
    """What fails, and since when, by the wall clock."""

    at: Annotated[float, "at"] = 0.0  # when that was so
    since: Annotated[Mapping[str, float], "since"] = {}


class Duty(NamedTuple):
    """Something that should happen again and again."""

    fails: Callable[[Machine], bool]  # False also where nobody expects it
    days: float  # how long it may fail before people are told
    sentence: str  # what is wrong since {}, and what to do


def lacks_orders(machine: Machine) -> bool:
    """Whether the web site has not answered lately. Without a release, it may have none."""
    answer = read_json(machine.paths.last_answer) or {}
    is_recent = 0 <= time.time() - answer.get("at", 0) < 2 * ASKED_AGAIN_SECONDS
    return bool(machine.settings.bootstrap_url and machine.release) and not is_recent


def has_untold_news(machine: Machine) -> bool:
    """Whether the web hook has not taken what people should know."""
    news = read_json(machine.paths.run / "news.json") or {}
    return bool(machine.release and machine.release.notify and news.get("due"))


def has_patch_days(machine: Machine) -> bool:
    """Whether this node should get updates each week."""
    me, release = machine.members.me, machine.release
    return bool(release and release.settings.patch_window and me not in release.drained)


def lacks_updates(machine: Machine) -> bool:
    """Whether the last patch day brought nothing."""
    last = patched_here(machine.paths).installed
    late_seconds = time.time() - last.since - 7 * DAY_SECONDS - PATCH_SECONDS
    return has_patch_days(machine) and (last.step != "done" or late_seconds > 0)


def keeps_packages_back(machine: Machine) -> bool:
    """Whether apt would have to remove packages for some updates (patch.sh)."""
    return has_patch_days(machine) and (machine.paths.etc / "kept_back").exists()


def is_unsupported(machine: Machine) -> bool:
    """Whether nobody makes updates for this operating system any more."""
    release = read_mark(Path(machine.paths.root, "etc/os-release")) or ""
    codename = re.search(r"^VERSION_CODENAME=\W*(\w+)", release, re.MULTILINE)
    ends = SUPPORTED_UNTIL.get(codename[1] if codename else "", "9999")
    has_pro = Path(machine.paths.root, UBUNTU_PRO).exists()
    return utc(time.time())[:10] > (f"{int(ends[:4]) + 5}{ends[4:]}" if has_pro else ends)


DUTIES = {
    "orders": Duty(
        lacks_orders,
        1,
        "the web site has brought no orders since {}: `sudo grep Releases: /var/log/bootstrap/"
        "logfile.log` there says why",
    ),
    "messages": Duty(
        has_untold_news,
        1,
        "the web hook has refused all messages since {}: publish another `notify`",
    ),
    "updates": Duty(
        lacks_updates,
        8,
        "updates of the operating system are missing since {}: repair what `sudo journalctl -u"
        " patch` names there, and run `patch`",
    ),
    "packages": Duty(
        keeps_packages_back,
        7.5,  # past the second patch day
        "apt has kept back updates since {}, as they replace packages: run `sudo apt-get"
        " dist-upgrade` there, and then `patch`",
    ),
    "support": Duty(
        is_unsupported,
        1,
        "its operating system gets no more updates: replace or upgrade one node after the other",
    ),
}
"""Each has a word for metrics and messages."""


def failing_now(last: Failing, names: Iterable[str], now: float) -> Failing:
    """What fails now, and since when.

    Time does not count in which the node was off, or by which its clock was set.
    """
    passed = now - last.at
    lost = 0.0 if 0 <= passed < 2 * HOUR_SECONDS else passed
    since = {name: min(now, began + lost) for name, began in last.since.items()}
    return Failing(now, {name: since.get(name, now) for name in names})


class Overdue(Feature):
    """Looks at all duties once a run. Their times are on the disk: patch days restart nodes."""

    def recall(self) -> None:
        """Read since when what fails."""
        self.file = self.paths.run / "overdue.json"
        self.saved: Failing = read_json(self.paths.overdue, Failing) or Failing()
        self.failing: Failing = read_json(self.file, Failing) or self.saved
        self.sentences = dict.fromkeys(DUTIES, "")
        for name, duty in DUTIES.items():
            since = self.failing.since.get(name, self.failing.at)
            if self.failing.at - since >= duty.days * DAY_SECONDS:
                self.sentences[name] = duty.sentence.format(utc(since)[:10])

    def before(self, condition: Condition) -> Condition:
        """The active node sends the message for all."""
        late = " ".join(name for name, sentence in self.sentences.items() if sentence)
        return condition._replace(overdue=late)

    def after(self, _: Outcome) -> Mapping[str, Any]:
        """Say what is wrong, and what to do."""
        return {"overdue": self.sentences}

    def end(self) -> bool:
        """Look again, for the next run."""
        names = [name for name, duty in DUTIES.items() if duty.fails(self.machine)]
        failing = failing_now(self.failing, names, time.time())
        write_if_possible(self.file, json.dumps(to_json(failing)))
        if not 0 <= failing.at - self.saved.at < HOUR_SECONDS:
            write_if_possible(self.paths.overdue, json.dumps(to_json(failing)))
        return True
