"""Tests for valid and invalid settings, node lists and cluster keys."""

import json
import os

import pytest

from agent import ConfigError
from agent.config import nodes_info
from agent.config.cluster_keys import read_key
from agent.config.settings import AgentSettings, read_agent_settings
from agent.config.timing import MAX_CLOCK_DRIFT, MAX_CLOCK_SLEW, derive_timing
from agent.reporting.failure_status import format_public_error
from agent.runtime.effective_settings import load_effective_settings
from agent.update.install_agent import replace_conf_values
from agent.util.paths import Paths
from tests.agent.support.agent_source import SOURCE, insert_after_definition
from tests.support.messages import assert_names

# ---- Settings


@pytest.mark.parametrize(
    ("period", "cycle_seconds"), [(2, 2), (3, 3), (4, 2), (5, 5), (15, 3), (20, 2), (60, 2)]
)
def test_default_election_interval_is_derived_from_timer_interval(tmp_path, period, cycle_seconds):
    path = tmp_path / "loader.conf"
    path.write_text(f"[loader]\nperiod_seconds = {period}\npause_seconds = 0\n")
    assert read_agent_settings(path).timing == derive_timing(period, cycle_seconds, 0)


LINE_STYLES = {
    "comment": "{} # a note: x = 1",
    "comment without a space": "{}#note",
    "semicolon": "{}\t; a note",
    "no-break spaces": "\xa0{}\xa0",
    "no-break space before a comment": "{}\xa0; a note",
    "invisible characters": "\ufeff{}\u200b",
}


@pytest.mark.parametrize("separator", [" = ", "\xa0=\u202f", ":"])
@pytest.mark.parametrize("style", LINE_STYLES.values(), ids=LINE_STYLES)
def test_comments_and_pasted_spaces_do_not_change_settings(tmp_path, style, separator):
    lines = ["[loader]", "", f"bootstrap_url{separator}http://w/b/", f"start_seconds{separator}90"]
    text = "\n".join(map(style.format, lines))
    published_text = replace_conf_values(text, {"start_seconds": 300})
    path = tmp_path / "loader.conf"
    for content, seconds in ((text, 90), (published_text, 300)):
        path.write_text(content, encoding="utf-8")
        expected = AgentSettings(bootstrap_url="http://w/b", start_seconds=seconds)
        assert read_agent_settings(path) == expected
    assert style.format(lines[2]).rstrip() in published_text


@pytest.mark.parametrize("style", ["{}", "{} # a note", "{}\xa0", '"{}"', "'{}'"])
@pytest.mark.parametrize("url", ["http://w:81/a;v=1", "http://w/a b\xa0c/%23", "http://w/b'", ""])
def test_release_url_keeps_its_own_punctuation(tmp_path, url, style):
    path = tmp_path / "loader.conf"
    path.write_text(f"[loader]\nbootstrap_url = {style.format(url)}\n", encoding="utf-8")
    assert read_agent_settings(path).bootstrap_url == url


WRONG_SETTINGS = {
    "unknown setting": ("[loader]\nperiod = 20\n", ["'period'", "period_seconds", "look_seconds"]),
    "unknown section": (
        "[agent]\nperiod_seconds = 20\n",
        ["[loader]", "'[agent]'"],
    ),
    "a second section": (
        "[loader]\n[tags]\nteam = web\n",
        ["'[tags]'", "period_seconds", "look_seconds"],
    ),
    "duplicate section": ("[loader]\n[loader]\n", ["[loader]"]),
    "default section": ("[DEFAULT]\nperiod_seconds = 2\n", ["[loader]", "'[DEFAULT]'"]),
    "no section": ("period_seconds = 20\n", ["[loader]", "'period_seconds = 20'"]),
    "duplicate setting": (
        "[loader]\nperiod_seconds = 20\nPeriod_Seconds = 2\n",
        ["Period_Seconds"],
    ),
    "no number": (
        "[loader]\nperiod_seconds = soon\n",
        ["period_seconds", "'soon'"],
    ),
    "not a divisor": ("[loader]\nperiod_seconds = 7\n", ["period_seconds", 60, 2, 7]),
    "a fraction": ("[loader]\nperiod_seconds = 2.5\n", ["period_seconds", 60, 2, 2.5]),
    "one": ("[loader]\nperiod_seconds = 1\n", ["period_seconds", 60, 2, 1]),
    "not a value": ("[loader]\nperiod_seconds = nan\n", ["period_seconds", "nan"]),
    "cycle is not a divisor": (
        "[loader]\nlook_seconds = 3\n",
        ["look_seconds", "period_seconds (20)", 2, 3],
    ),
    "cycle too short": (
        "[loader]\nlook_seconds = 1\n",
        ["period_seconds (20)", 2, 1],
    ),
    "fractional cycle": (
        "[loader]\nlook_seconds = 2.5\n",
        ["period_seconds (20)", 2, 2.5],
    ),
    "events": (
        "[loader]\nscheduled_events = maybe\n",
        ["scheduled_events = maybe", "true", "false"],
    ),
    "no port": (
        "[loader]\ncluster_port = 65536\n",
        ["cluster_port = 65536", 1, 65535],
    ),
    "UTF-16": ("[loader]\n".encode("utf-16"), ["UTF-8"]),
    "a folder": (None, ["Is a directory"]),
}


@pytest.mark.parametrize(("content", "facts"), WRONG_SETTINGS.values(), ids=WRONG_SETTINGS)
def test_invalid_settings_error_names_file_and_value(tmp_path, content, facts):
    path = tmp_path / "loader.conf"
    if content is None:
        path.mkdir()
    else:
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigError) as refused:
        read_agent_settings(path)
    message = str(refused.value)
    assert message.startswith(f"{path}: ")
    assert_names(message, *facts)
    assert "\n" not in message


ALL_TIMINGS = [
    (period, cycle_seconds, pause, stop)
    for period in range(2, 61)
    for cycle_seconds in range(2, period + 1)
    for pause in (0, 0.5, 5, 60)
    for stop in (0, 1, 10, 60)
    if 60 % period == 0 and period % cycle_seconds == 0
]


def test_all_valid_timings_satisfy_protocol_inequalities():
    """The constraints are explained in docs/protocol.md section 2."""
    rho = MAX_CLOCK_DRIFT
    slew = MAX_CLOCK_SLEW
    for settings in ALL_TIMINGS:
        times = derive_timing(*settings)
        (_, cycle_seconds, pause, _) = settings
        lease_seconds = times.lease_seconds
        promise_seconds = times.promise_seconds
        fence_seconds = lease_seconds - times.fence_margin_seconds
        apart_seconds = cycle_seconds
        round_seconds = times.request_timeout_seconds + times.poll_interval_seconds
        spread_seconds = fence_seconds - apart_seconds - round_seconds
        kept = {
            "lease ends before promise": (lease_seconds + pause) * (1 + rho)
            <= promise_seconds * (1 - rho) + 1e-9,
            "renewal precedes fencing": fence_seconds >= apart_seconds + round_seconds + 0.5,
            "cycles do not overlap": times.max_last_cycle_seconds + times.request_timeout_seconds
            < cycle_seconds,
            "one missed cycle is tolerated": apart_seconds + spread_seconds
            < times.max_marker_age_seconds,
            "fencing ends before lease": (fence_seconds + times.kill_seconds) / (1 - slew) + 0.2
            <= lease_seconds,
            "a first request that is lost is made good": times.connect_timeout_seconds
            < spread_seconds,
        }
        assert [rule for rule, holds in kept.items() if not holds] == [], settings


def test_configuring_a_service_extends_vote_duration(tmp_path):
    paths = Paths(str(tmp_path))
    paths.loader_conf.parent.mkdir(parents=True)
    paths.loader_conf.write_text("[loader]\nlook_seconds = 20\nstop_seconds = 5\n")
    without_key = derive_timing(20, 20, 5)
    paths.agent_unit.parent.mkdir(parents=True)
    assert load_effective_settings(paths, None).timing == without_key
    joined = paths.agent_unit.parent / "active.target.wants"
    joined.mkdir()
    assert load_effective_settings(paths, None).timing == without_key
    (joined / "writer.service").symlink_to("nowhere")
    times = load_effective_settings(paths, None).timing
    assert times == derive_timing(20, 20, 5, 5)
    assert 1.5 < times.promise_seconds - without_key.promise_seconds < 1.7


# ---- Node list


def make_entry(number, **changes):
    return {
        "ip_configuration_name": "default",
        "network_interface_id": "/nic",
        "private_ip": f"10.0.0.{number}",
        "public_ip": f"198.51.100.{number}",
    } | changes


THREE_NODES = {f"node{number}": make_entry(number) for number in (1, 2, 3)}


def without_key(key):
    kept = {name: value for name, value in make_entry(3).items() if name != key}
    return THREE_NODES | {"node3": kept}


WRONG_NODES = {
    "nothing": ("", ["JSON", "Expecting value"]),
    "nested": ("[" * 100_000, ["JSON"]),
    "a list": ("[]", ["JSON"]),
    "one": ({"node1": make_entry(1)}, [3, 1]),
    "four": (THREE_NODES | {"node4": make_entry(4)}, [3, 4]),
    "the same name": (
        json.dumps(THREE_NODES).replace("node3", "node1"),
        ["'node1'", "JSON"],
    ),
    "a path as name": (
        THREE_NODES | {"../etc": make_entry(4)},
        ["'../etc'"],
    ),
    "a long name": (THREE_NODES | {"n" * 65: make_entry(4)}, ["n" * 20]),
    "the probe's name": (
        THREE_NODES | {"probe": make_entry(4)},
        ["'probe'"],
    ),
    "the page's name": (THREE_NODES | {"index": make_entry(4)}, ["'index'"]),
    "no object": (
        THREE_NODES | {"node3": "10.0.0.3"},
        ["node3", "'ip_configuration_name'"],
    ),
    "no configuration": (
        without_key("ip_configuration_name"),
        ["node3", "'ip_configuration_name'"],
    ),
    "a number": (
        THREE_NODES | {"node3": make_entry(3, public_ip=7)},
        ["node3", "'public_ip'"],
    ),
    "a path as address": (
        THREE_NODES | {"node3": make_entry(3, private_ip="10.0.0.3/x?")},
        ["node3", "private_ip", "'10.0.0.3/x?'"],
    ),
    "a path as machine": (
        THREE_NODES | {"node3": make_entry(3, virtual_machine_name="web/3")},
        ["node3", "virtual_machine_name", "'web/3'"],
    ),
    "the same machine": (
        THREE_NODES | {"node3": make_entry(3, virtual_machine_name="node1")},
        ["node1", "node3", "virtual_machine_name"],
    ),
    "the same public address": (
        THREE_NODES | {"node3": make_entry(3, public_ip="198.51.100.2")},
        ["node2", "node3", "public_ip 198.51.100.2"],
    ),
}


@pytest.mark.parametrize(("content", "facts"), WRONG_NODES.values(), ids=WRONG_NODES)
def test_invalid_node_list_error_names_the_entry(content, facts, tmp_path):
    text = content if isinstance(content, str) else json.dumps(content)
    paths = Paths(str(tmp_path))
    paths.config_dir.mkdir(parents=True)
    paths.nodes_info.write_text(text)
    with pytest.raises(ConfigError) as refused:
        nodes_info.read_nodes(paths)
    message = str(refused.value)
    assert message.startswith(f"{paths.nodes_info}: ")
    assert_names(message, *facts)
    assert message.endswith(".")
    assert "\n" not in message


# ---- Complete runs with invalid input


def find_input_file(world, kind):
    """Return the path of the input file that a test case spoils."""
    paths = world.paths
    return {"conf": paths.loader_conf, "key": paths.cluster_key, "nodes_info": paths.nodes_info}[
        kind
    ]


BAD_FILES = {
    "settings": ("conf", "[loader]\nperiod = 20\n", ["loader.conf", "'period'"]),
    "nodes": ("nodes_info", "{}", ["nodes_info.json"]),
    "missing nodes": (
        "nodes_info",
        None,
        ["nodes_info.json", "No such file"],
    ),
    "nodes not text": (
        "nodes_info",
        b"\xff",
        ["nodes_info.json", "UTF-8"],
    ),
    "local node missing": (
        "nodes_info",
        json.dumps({f"other{number}": make_entry(number) for number in (1, 2, 3)}),
        ["nodes_info.json", "VM", "'node1'"],
    ),
    "missing key": (
        "key",
        None,
        ["cluster.key", "No such file"],
    ),
    "short key": (
        "key",
        "5e" * 31,
        ["cluster.key", 64],
    ),
}


@pytest.mark.parametrize(("file", "content", "facts"), BAD_FILES.values(), ids=BAD_FILES)
def test_missing_or_invalid_config_file_demotes_active_node(world, file, content, facts):
    world.start_as_active()
    path = find_input_file(world, file)
    path.unlink()
    if content is not None:
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    result = world.run()
    assert result.code == 2
    assert not world.is_active
    assert result.journal.startswith("passive: ")
    assert_names(result.journal, *facts)
    assert "\n" not in result.journal
    assert result.has_logged("INFO - Removing")
    assert result.has_logged(f"ERROR - {result.journal.removeprefix('passive: ')}")
    assert world.paths.lease_until.read_text() == "0"
    assert result.seconds < 0.5 * world.period


CAUSES = {
    "a misspelt setting": (
        "conf",
        "[loader]\nperod_seconds = hunter2\n",
        ["loader.conf", "period_seconds"],
    ),
    "invalid value": (
        "conf",
        "[loader]\ncluster_port = hunter2\n",
        ["loader.conf", "cluster_port"],
    ),
    "inconsistent timing": (
        "conf",
        "[loader]\nlook_seconds = 3\n",
        ["loader.conf", "look_seconds"],
    ),
    "a secret in the wrong place": ("conf", "hunter2\n", ["loader.conf"]),
    "invalid key": ("key", "hunter2", ["cluster.key"]),
    "invalid node list": ("nodes_info", '{"hunter2": 1}', ["nodes_info.json"]),
}


@pytest.mark.parametrize(("file", "content", "facts"), CAUSES.values(), ids=CAUSES)
def test_status_page_does_not_leak_value_of_invalid_setting(world, file, content, facts):
    find_input_file(world, file).write_text(content)
    assert world.run().code == 2
    status = world.read_status()
    assert status["role"] == "passive"
    assert world.read_codes() == ["run_failed"]
    assert_names(status["reason"], *facts)
    assert_names(status["unfit"], *facts)
    assert "hunter2" not in json.dumps(status)


def test_agent_failure_does_not_refresh_status_timestamp(world):
    world.paths.loader_conf.write_text("[agent]\n")
    assert world.run().code == 2
    status = world.read_status()  # Without a cached identity, the host name is used.
    assert status["node"] == os.uname().nodename
    assert status["fresh_seconds"] < 1
    world.write_settings()
    assert world.run().code == 0
    before = world.read_status()
    world.paths.loader_conf.write_text("[agent]\n")
    world.advance_clock(10)
    assert world.run().code == 2
    status = world.read_status()
    assert status["node"] == "node1"
    assert status["at"] == before["at"]
    assert status["fresh_seconds"] < 1
    assert status.keys() == before.keys()


def test_public_error_names_only_files_and_settings_that_the_agent_defines(world):
    paths = Paths(world.root)

    def publish(**attributes):
        error = ConfigError(f"{paths.loader_conf}: cluster_port = hunter2", **attributes)
        return format_public_error(paths, error)

    assert str(world.root) not in publish()
    assert publish(path=world.root / "hunter2") == publish()
    assert str(paths.loader_conf) in publish(path=paths.loader_conf, setting="hunter2")
    assert "hunter2" not in publish(path=paths.loader_conf, setting="hunter2") + publish()
    assert publish(path=paths.loader_conf, setting="Stop_seconds2").endswith(" stop_seconds")


@pytest.mark.slow
def test_status_page_does_not_leak_exception_message(world):
    world.run()
    crash = "def record_vm_pauses(*_, **__):\n    raise KeyError('hunter2')"
    agent = insert_after_definition(world.localize_agent(SOURCE), "record_vm_pauses", crash)
    world.paths.agent_file.write_text(agent)
    assert world.run().code == 1
    assert world.read_codes() == ["run_failed"]
    assert "KeyError" in world.read_status()["reason"]
    assert "hunter2" not in world.paths.status.read_text()


def test_failing_agent_does_not_leak_file_through_symlinked_status_page(world):
    secret = world.root / "secret.json"
    secret.write_text('{"password": "hunter2"}')
    world.paths.status.symlink_to(secret)
    world.paths.loader_conf.write_text("[agent]\n")
    assert world.run().code == 2
    assert "hunter2" not in world.paths.status.read_text()
    assert "hunter2" in secret.read_text()


WRONG_KEYS = {
    "long": (b"5e" * 33, [64]),
    "two lines": (
        b"5e" * 16 + b"\n" + b"5e" * 16,
        [64],
    ),
    "not hexadecimal": (b"zz" * 32, [64]),
    "not text": (
        b"\xff" * 64,
        ["UTF-8"],
    ),
}


@pytest.mark.parametrize(("content", "facts"), WRONG_KEYS.values(), ids=WRONG_KEYS)
def test_invalid_cluster_key_is_rejected(tmp_path, content, facts):
    path = tmp_path / "cluster.key"
    path.write_bytes(content)
    with pytest.raises(ConfigError) as refused:
        read_key(path)
    assert_names(refused.value, f"{path}: ", *facts)
