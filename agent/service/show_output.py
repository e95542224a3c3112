"""Parse the time spans that `systemctl show` prints."""

import math
import re

SECONDS_PER_TIME_UNIT = {
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "min": 60,
    "h": 3600,
    "d": 86_400,
    "w": 604_800,
    "month": 2_629_800,
    "y": 31_557_600,
}


def parse_systemd_timespan(text: str) -> float:
    """Convert a time span that systemctl prints, such as "1min 30s", to seconds, or else to 0."""
    if text == "infinity":
        return math.inf
    parts = re.findall(r"(\d+(?:\.\d+)?)([a-z]+)", text)
    return sum(float(number) * SECONDS_PER_TIME_UNIT.get(unit, 0) for number, unit in parts)
