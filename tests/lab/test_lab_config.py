"""How the lab resolves and renders its configuration. These tests boot nothing."""

import os
import re

import pytest

from agent import ConfigError
from agent.config.timing import BASE_TIMING_SETTINGS
from deploy import CommandError
from deploy.lab import cloud_services, lab_record, network, rootfs
from deploy.operations.lab import up_and_down as lab_operations
from deploy.operations.lab.up_and_down import resolve_lab_config
from deploy.release.edit import WEBHOOK_URL_PATTERN
from deploy.release.signing import decrypt_text, ensure_generated_key
from deploy.status.reading.fetch import load_cluster_endpoints
from deploy.util.environment import RootRequiredError
from tests.lab.support.host import write_lab_state
from tests.support.messages import assert_names, raises_naming

SERVICE_SETTINGS = {
    "ports": ("443", "udp/5060"),
    "frontend": "internal",
    "cluster_port": 8080,
    "stop_seconds": 20,
    "unhealthy": "stop",
}


@pytest.fixture(autouse=True)
def lab_dir(tmp_path, monkeypatch):
    """Redirect the lab's state to an empty temporary directory."""
    path = tmp_path / "lab"
    path.mkdir()
    monkeypatch.setattr(lab_record, "LAB_STATE_DIR", path)
    return path


def test_local_cluster_commands_suggest_sudo_if_not_root(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(RootRequiredError):
        lab_record.require_root_and_tools()


def test_missing_tools_for_local_cluster_are_reported_with_install_command(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(CommandError, match=r"mmdebstrap, nft.*apt-get install systemd-container"):
        lab_record.require_root_and_tools()


def test_running_local_cluster_accepts_new_application_version(lab_dir, tmp_path):
    script = tmp_path / "setup.sh"
    script.write_text("#!/bin/sh\n")
    run_lab = resolve_lab_config(setup=(str(script),), **SERVICE_SETTINGS)
    lab_record.save_lab(run_lab)
    (lab_dir / "endpoints.json").write_text("{}")
    assert resolve_lab_config() == run_lab
    assert resolve_lab_config(setup=(str(script),), **SERVICE_SETTINGS) == run_lab
    assert run_lab.setup == {"setup.sh": b"#!/bin/sh\n"}
    with raises_naming(CommandError, "`lab down`"):
        resolve_lab_config(ports=("443",))
    script.write_text("#!/bin/sh\necho another\n")
    newer = resolve_lab_config(setup=(str(script),), start_seconds=90)
    assert newer.setup == {"setup.sh": script.read_bytes()}
    assert newer.plan.settings.start_seconds == 90
    with raises_naming(CommandError, "`lab down`"):
        resolve_lab_config(demo=True)


def test_local_cluster_refuses_example_service_together_with_custom_application(lab_dir):
    run_lab = resolve_lab_config(demo=True, lived_in=True)
    lab_record.save_lab(run_lab)
    lab_record.save_endpoints(run_lab)
    assert resolve_lab_config() == run_lab
    assert load_cluster_endpoints(lab_dir).collector == "http://203.0.113.30:7001"
    with raises_naming(CommandError, "--demo", "--setup"):
        resolve_lab_config(setup=("setup.sh",), demo=True)


@pytest.mark.wording
@pytest.mark.usefixtures("lab_dir")
def test_description_of_local_cluster_names_its_variants():
    lab = resolve_lab_config(demo=True, lived_in=True)
    assert "with the demo service, configured like company servers" in str(lab)


def test_haproxy_config_listens_on_forwarded_tcp_ports():
    default = cloud_services.render_haproxy_config(resolve_lab_config().plan)
    assert "bind 203.0.113.20:80\n" in default
    assert "server node1 10.0.0.4 source 168.63.129.16 check port 80 inter 5000ms" in default
    ports = ("443", "1433", "udp/5060")
    custom = cloud_services.render_haproxy_config(
        resolve_lab_config(ports=ports, cluster_port=8080).plan
    )
    assert re.findall(r"bind (\S+)", custom) == [
        "203.0.113.20:443",
        "203.0.113.20:1433",
        "203.0.113.20:8404",
    ]
    assert "server node3 10.0.0.6 source 168.63.129.16 check port 8080 inter 5000ms" in custom
    internal = cloud_services.render_haproxy_config(resolve_lab_config(frontend="internal").plan)
    assert "bind 10.0.0.254:80\n" in internal
    assert "frontend public" not in (
        cloud_services.render_haproxy_config(resolve_lab_config(ports=("udp/53",)).plan)
    )


def test_local_cluster_endpoints_include_load_balancer_address():
    endpoints = cloud_services.build_endpoints(resolve_lab_config(**SERVICE_SETTINGS).plan)
    assert endpoints["load_balancer"] == "tcp://10.0.0.254:443"
    assert endpoints["frontend"] == "internal"
    assert endpoints["cluster_port"] == "8080"


def test_local_cluster_refuses_to_forward_all_ports():
    with raises_naming(CommandError, " = all"):
        resolve_lab_config(ports=("all",), frontend="internal")


@pytest.mark.parametrize("port", ["8404", "tcp/8404"])
def test_forwarded_port_must_not_clash_with_haproxy_statistics_port(port):
    with raises_naming(CommandError, 8404, "`ports`"):
        resolve_lab_config(ports=("443", port))
    for elsewhere in ({"ports": (port,), "frontend": "internal"}, {"ports": ("udp/8404",)}):
        binds = cloud_services.render_haproxy_config(resolve_lab_config(**elsewhere).plan)
        assert binds.count("203.0.113.20:8404\n") == 1


def test_firewall_restricts_agent_port_to_known_sources():
    rules = network.render_firewall_rules(resolve_lab_config(**SERVICE_SETTINGS).plan).splitlines()
    own = next(line for line in rules if "tcp dport 8080" in line).strip()
    assert [rule.strip() for rule in own.split(";") if "8080" in rule] == [
        *(
            f'ip saddr {part}.{number}/32 tcp dport 8080 accept comment "AllowHttpFromPeers"'
            for part in ("198.51.100", "10.0.0")
            for number in (4, 5, 6)
        ),
        'ip saddr 168.63.129.16 tcp dport 8080 accept comment "AllowHttpFromProbe"',
        'ip saddr 203.0.113.254/32 tcp dport 8080 accept comment "AllowHttpFromOperator"',
        'tcp dport 8080 drop comment "DenyHttpFromOthers"',
    ]


def test_tcp_prefix_in_port_setting_is_optional():
    run_lab = resolve_lab_config(nodes=5, ports=("tcp/443",))
    lab_record.save_lab(run_lab)
    lab_record.save_endpoints(run_lab)
    assert resolve_lab_config(nodes=5, ports=("443",)) == run_lab == resolve_lab_config()


@pytest.mark.parametrize("name", ["settings.json", "nodes_info.json"])
@pytest.mark.parametrize("content", ["", "[]", "{}", '{"node1": 1}'])
def test_corrupt_state_file_of_local_cluster_is_rejected(name, content, lab_dir):
    write_lab_state(lab_dir, period_seconds=2)
    assert lab_record.load_running_lab() is not None
    (lab_dir / name).write_text(content)
    error_type = ConfigError if name == "nodes_info.json" else CommandError
    with pytest.raises(error_type, match=re.escape(str(lab_dir))):
        lab_record.load_running_lab()


@pytest.mark.parametrize(
    ("written", "times", "others"),
    [
        (
            {"period_seconds": 30, "look_seconds": 5, "pause_seconds": 8},
            (30, 5, 8),
            [(20, None, None), (None, 2, None), (20, 5, 8), (15, None, None), (30, 5, 0)],
        ),
        ({"period_seconds": 20, "look_seconds": 2}, (20, 2, 5), [(None, None, 0)]),
    ],
    ids=["current format", "no pause_seconds"],
)
def test_running_local_cluster_refuses_change_of_election_timing(written, times, others, lab_dir):
    write_lab_state(lab_dir, **written)
    period, look, _ = times
    for requested in ((None, None, None), (period, None, None), (None, look, None), times):
        plan = resolve_lab_config(
            **dict(zip(BASE_TIMING_SETTINGS, requested, strict=True))
        ).plan.settings
        assert (plan.period_seconds, plan.look_seconds, plan.pause_seconds) == times
    non_default_timing = [
        f"{name} = {value}"
        for name, value, default in zip(BASE_TIMING_SETTINGS, times, (20, 2, 5), strict=True)
        if value != default
    ]
    description = ", ".join(["3 nodes", *non_default_timing])
    for requested in others:
        with pytest.raises(CommandError) as refused:
            resolve_lab_config(**dict(zip(BASE_TIMING_SETTINGS, requested, strict=True)))
        assert_names(refused.value, f"({description};", "`lab down`")


def test_local_cluster_can_forward_299_ports(lab_dir):
    lab = resolve_lab_config(ports=("30001-30299",))
    lab_record.save_lab(lab)
    (lab_dir / "endpoints.json").write_text("{}")
    assert resolve_lab_config(ports=("30001-30299",)) == lab
    assert cloud_services.render_haproxy_frontend(lab.plan).count(" bind ") == 299


DEBIAN_13 = 'image = "Debian:debian-13:13-gen2:latest"'


def resolve_file(directory, text, **options):
    config = directory / "cluster.toml"
    config.write_text(text)
    return resolve_lab_config(config, **options)


@pytest.fixture
def set_host(monkeypatch, tmp_path):
    """Return a function that sets the host's code name, and the suite in its APT sources."""

    def set_release(codename, sources_suite=""):
        sources = tmp_path / "sources.list"
        sources.write_text(f"deb http://mirror.example {sources_suite or codename} main\n")
        monkeypatch.setattr(rootfs, "APT_SOURCE_FILES", (sources,))
        monkeypatch.setattr(
            "platform.freedesktop_os_release", lambda: {"VERSION_CODENAME": codename}
        )

    return set_release


@pytest.mark.quick
@pytest.mark.parametrize(
    ("host", "text", "options", "suite", "named"),
    [
        (("bookworm",), "nodes = 3", {}, "bookworm", ()),
        (("bookworm",), DEBIAN_13, {}, "trixie", ()),
        (("trixie",), 'image = "debian:debian-12-daily:12:latest"', {}, "bookworm", ()),
        (("noble",), 'image = "Canonical:ubuntu-24_04-lts:minimal:latest"', {}, "noble", ()),
        (("bookworm",), DEBIAN_13, {"suite": "bookworm"}, "bookworm", ("Debian 12", "Debian 13")),
        (("bookworm", "stable"), DEBIAN_13, {}, "bookworm", ("Debian 12", "Debian 13")),
        (("jammy",), DEBIAN_13, {}, "jammy", ("Ubuntu 22.04", "Debian 13")),
        (("trixie",), 'image = "acme:debian-12:cis:1"', {}, "trixie", ("Debian 13", "acme:")),
    ],
)
def test_lab_boots_release_of_image_or_names_its_substitute(  # noqa: PLR0917
    set_host, tmp_path, capsys, host, text, options, suite, named
):
    set_host(*host)
    assert resolve_file(tmp_path, text, **options).suite == suite
    output = capsys.readouterr().out
    assert bool(output) == bool(named)
    assert [name for name in named if name not in output] == []


@pytest.mark.quick
def test_running_lab_keeps_its_release_and_says_so(set_host, lab_dir, tmp_path, capsys):
    set_host("bookworm")
    write_lab_state(lab_dir, period_seconds=20, suite="bookworm")
    assert resolve_file(tmp_path, DEBIAN_13).suite == "bookworm"
    assert_names(capsys.readouterr().out, "Debian 13", "`lab down`")


@pytest.mark.slow
@pytest.mark.quick
def test_lab_release_has_web_hook_and_drained_witness_but_no_patch_window(
    lab_dir, tmp_path, monkeypatch
):
    monkeypatch.setattr(lab_operations, "LAB_STATE_DIR", lab_dir)
    monkeypatch.setattr(cloud_services, "LAB_SITE_DIR", lab_dir / "site")
    url = "http://203.0.113.254:9000/"
    text = f'notify = "{url}"\npatch_window = "Sun 02:00"\nwitness_size = "Standard_B1s"'
    lab = resolve_file(tmp_path, text)
    lab_record.save_lab(lab)
    ensure_generated_key(lab_dir)
    release = lab_operations.publish_lab_release(lab)
    key_file = lab_dir / "cluster.key"
    assert decrypt_text(release.encrypted_webhook_url, key_file, WEBHOOK_URL_PATTERN) == url
    assert release.settings.patch_window == ""
    assert release.drained == ["node3"]


@pytest.mark.quick
def test_lab_refuses_invalid_web_hook(tmp_path):
    with raises_naming(CommandError, "cluster.toml", "notify = nowhere"):
        resolve_file(tmp_path, 'notify = "nowhere"')
