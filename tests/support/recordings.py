"""Compare a file that the current code writes with one that a released version wrote.

A format may gain keys, and their order and spacing may change. Every recorded key must keep its
value and its type, because older versions and operators' scripts still read it.
"""

import configparser
import json
import re
from pathlib import PurePath


def parse_file(name, content):
    """Return the values in a file. The name of the file decides which format it has."""
    text = content.decode() if isinstance(content, bytes) else content
    path = PurePath(name)
    if path.suffix == ".json":
        return json.loads(text)
    if path.suffix == ".jsonl":
        return [json.loads(line) for line in text.splitlines()]
    if path.suffix == ".html":
        copies = re.findall(r'<script type="application/json" id="marker">(.*?)</script>', text)
        return [json.loads(copy) for copy in copies]
    if path.suffix == ".conf":
        parser = configparser.ConfigParser(interpolation=None)
        parser.read_string(text)
        return {section: dict(parser[section]) for section in parser.sections()}
    if path.name.startswith("metrics"):
        lines = [line for line in text.splitlines() if not line.startswith("# HELP ")]
        return dict(line.rsplit(" ", 1) for line in lines)
    # Shell scripts read the remaining files, so these have no room for another value.
    return text


def find_changes(written, recorded, free_keys=(), where=""):
    """Yield a description of each recorded value that is missing or different in `written`.

    The values of `free_keys`, such as messages for people, may differ as long as they are present.
    """
    if type(written) is not type(recorded):
        yield f"{where} was {recorded!r}, and is now {written!r}"
    elif isinstance(recorded, dict):
        for key, value in recorded.items():
            if key not in written:
                yield f"{where}/{key} is missing"
            elif not (key in free_keys and is_text(value) and is_text(written[key])):
                yield from find_changes(written[key], value, free_keys, f"{where}/{key}")
    elif isinstance(recorded, list) and len(written) == len(recorded):
        for index, value in enumerate(recorded):
            yield from find_changes(written[index], value, free_keys, f"{where}/{index}")
    elif written != recorded:
        yield f"{where} was {recorded!r}, and is now {written!r}"


def is_text(value):
    return isinstance(value, str) and value != ""


def assert_keeps_recorded_values(recording, written, free_keys=()):
    """Assert that the written content has every value of the recording, which is a path."""
    recorded = parse_file(recording, recording.read_bytes())
    changes = list(find_changes(parse_file(recording, written), recorded, free_keys))
    assert not changes, f"The format of {recording} has changed: {'; '.join(changes)}"
