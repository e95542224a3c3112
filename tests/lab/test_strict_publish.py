"""`publish` on booted nodes. tests/deploy/test_strict_publish.py has the quick tests."""

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import copy_service, run_slow_command
from tests.lab.support.upgrades import copy_checkout_with_short_trial
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

CLUSTER = f"--cluster={LAB_STATE_DIR}"


def publish_strictly(lab, code=0):
    return run_slow_command("publish", "--strict", CLUSTER, f"--config={lab.config}", code=code)


def ask_redis_for_client_limit(lab):
    node = lab.wait_until_active("node1", "node2", "node3")
    return lab.shell(node, "redis-cli", "config", "get", "maxclients").split()[-1]


@with_no_lab
def test_strict_publish_succeeds_for_good_version_and_fails_for_one_that_is_rolled_back(tmp_path):
    with copy_service("redis", tmp_path, period_seconds=6).run() as lab:
        settings = lab.config.with_name("redis.conf")
        good_settings = f"{settings.read_text()}maxclients 123\n"
        settings.write_text(good_settings)
        run_slow_command("drain", "node3", CLUSTER)
        publish_strictly(lab)
        run_slow_command("status", CLUSTER)
        assert ask_redis_for_client_limit(lab) == "123"

        run_slow_command("undrain", "node3", CLUSTER)
        run_slow_command("maintenance", "on", CLUSTER)
        assert "Nothing to change" in publish_strictly(lab)
        settings.write_text(f"{good_settings}maxclients many\n")
        assert_names(publish_strictly(lab, code=2), "maintenance off")
        run_slow_command("maintenance", "off", CLUSTER)

        assert_names(publish_strictly(lab, code=1), "failed", "redis-server", "serves again")
        lab.wait_until_active("node1")
        assert ask_redis_for_client_limit(lab) == "123"


@with_no_lab
def test_publish_returns_only_after_the_trials_of_an_agent_and_of_a_version(tmp_path):
    checkout = copy_checkout_with_short_trial(tmp_path / "checkout", 15)
    with copy_service("redis", tmp_path, period_seconds=6).run() as lab:
        publish = ("publish", CLUSTER, f"--config={lab.config}")
        old_build = lab.fetch_status("node1")["release"]["runs"]
        settings = lab.config.with_name("redis.conf")
        settings.write_text(f"{settings.read_text()}maxclients 123\n")
        run_slow_command(*publish, checkout=checkout)
        for name in lab.nodes:
            release = lab.fetch_status(name)["release"]
            assert release["proven"]
            assert release["runs"] != old_build
        assert ask_redis_for_client_limit(lab) == "123"

        settings.write_text(f"{settings.read_text()}maxclients many\n")
        assert_names(
            run_slow_command(*publish, code=1, checkout=checkout), "failed", "redis-server"
        )
