"""stop.sh knows the name of every unit that can run, without a later answer of systemd."""

from pathlib import Path

import pytest

from agent.service.kill_list import begin_kill_list
from agent.service.query import refresh_service_status
from agent.service.systemd import CLUSTER_DROP_IN, DISK_UNIT
from tests.support.builds import write_tree

PART_OF_SERVICE = "[Unit]\nPartOf=active.target\n"


def read_kill_list(world):
    return set(world.paths.kill_list.read_text().split())


def test_units_are_listed_before_systemd_is_asked_to_start_them(world):
    world.join_unit("web.service")
    world.systemd.properties["web.service"] = {"Wants": "queue.service"}
    world.systemd.units["queue.service"] = "inactive"
    lists = []

    def record_list(call):
        if call.startswith("systemctl start --no-block active.target"):
            lists.append(read_kill_list(world))
        return 0

    world.systemd.delay_call = record_list
    world.run()  # The node first gives the dependency a start guard.
    world.run()
    assert lists == [{"web.service", "queue.service"}]


def test_unit_that_joins_during_the_term_is_listed_before_it_has_a_cgroup(world):
    world.join_unit("web.service")
    world.run()
    world.join_unit("report.service")
    refresh_service_status(world.paths, ("web.service",))
    assert read_kill_list(world) == {"web.service", "report.service"}


def test_templates_are_listed_only_if_all_their_instances_stop_with_the_service(world):
    directory = world.paths.agent_unit.parent
    (directory / "job@.service").write_text(PART_OF_SERVICE)
    (directory / "tunnel@.service").write_text("[Unit]\n")
    (directory / "worker@.service.d").mkdir()
    (directory / "worker@.service.d/part.conf").write_text("[Unit]\nPartOf=web.service\n")
    begin_kill_list(world.paths, ["web.service", "tunnel@shop.service"])
    expected = {"web.service", "tunnel@shop.service", "job@.service", "worker@.service"}
    assert read_kill_list(world) == expected


@pytest.mark.parametrize("name", ["export.service", "export@.service"])
@pytest.mark.parametrize("key", ["PartOf", "Requires", "BindsTo"])
def test_unit_that_stops_with_the_service_is_listed_before_systemd_loads_it(world, key, name):
    (world.paths.agent_unit.parent / name).write_text(f"[Unit]\n{key}=a.service web.service\n")
    begin_kill_list(world.paths, ["web.service"])
    assert read_kill_list(world) == {"web.service", name}


@pytest.mark.parametrize(
    ("bindings", "followers"),
    [
        ({"log@": "worker@%i.service"}, {"log@1"}),  # worker@2 is not part of the service.
        ({"log@": "%i.service"}, {"log@web"}),
        ({"web@": "%p.service"}, {"web@"}),
        ({"a": "b.service", "b": "c.service", "c": "web.service"}, {"a", "b", "c"}),
        ({"job@": "web.service", "log@": "job@%i.service"}, {"job@", "log@"}),
        ({"job@": "web.service", "log": "job@a.service"}, {"job@", "log"}),
        ({"a": "other.service \\\n  web.service"}, {"a"}),
        ({"a": "b.service", "b": "a.service", "log@": "other@%i.service"}, set()),
    ],
)
@pytest.mark.parametrize("directory", ["etc/systemd/system", "usr/local/lib/systemd/system"])
def test_unit_that_is_bound_in_a_roundabout_way_is_listed(world, directory, bindings, followers):
    files = {f"{name}.service": f"[Unit]\nBindsTo={to}\n" for name, to in bindings.items()}
    write_tree(Path(world.paths.root, directory), files)
    begin_kill_list(world.paths, ["web.service", "worker@1.service"])
    assert read_kill_list(world) == {f"{name}.service" for name in {"web", "worker@1", *followers}}


def test_unit_that_runs_on_every_node_is_not_listed_for_a_line_without_effect(world):
    requirement = "[Unit]\nRequires=web.service\n"
    files = {
        "usr/lib/systemd/system/exporter@.service": requirement,
        "etc/systemd/system/exporter@.service": "[Unit]\n",
        "etc/systemd/system/apache2.service.d/own.conf": requirement,
        f"etc/systemd/system/apache2.service.d/{CLUSTER_DROP_IN}": "",
    }
    write_tree(Path(world.paths.root), files)
    begin_kill_list(world.paths, ["web.service"])
    assert read_kill_list(world) == {"web.service"}


@pytest.mark.parametrize(
    ("units", "templates"),
    [
        (["echo.socket"], {"echo@.service"}),
        (["echo@a.socket"], {"echo@.service"}),
        (["web@a.socket", "web@a.service"], set()),
    ],
)
def test_socket_that_may_start_an_instance_per_connection_adds_its_template(
    world, units, templates
):
    begin_kill_list(world.paths, units)
    assert read_kill_list(world) == {*units, *templates}


def test_promotion_lets_systemd_run_commands_again_after_the_keeper_has_forbidden_them(world):
    world.join_unit("web.service")
    assert not world.paths.command_permit.exists()
    world.run()
    assert world.paths.command_permit.exists()


def test_unit_that_unmounts_the_disk_is_spared(world):
    begin_kill_list(world.paths, ["web.service", DISK_UNIT])
    assert read_kill_list(world) == {"web.service"}
