"""RabbitMQ finds its shared data only if it has the same node name on every node."""

import pytest

from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.release.version_content import build_version_files
from tests.support.builds import write_tree
from tests.support.messages import raises_naming

ENV_FILE = "/etc/rabbitmq/rabbitmq-env.conf"
DROP_IN = "/etc/systemd/system/rabbitmq-server.service.d/name.conf"
SHARED = 'directories = ["/var/lib/rabbitmq"]'


def build(directory, text, destination=ENV_FILE, places=SHARED):
    table = f'packages = ["rabbitmq-server"]\nunits = ["rabbitmq-server"]\n{places}\n'
    config = f'disk_gib = 4\n[service]\n{table}files = {{ "{destination}" = "name.conf" }}\n'
    write_tree(directory, {"cluster.toml": config, "name.conf": text})
    return build_version_files(load_settings(directory / "cluster.toml", {}))


@pytest.mark.parametrize(
    "text",
    [
        "NODE_PORT=5672\n",
        "#NODENAME=rabbit@localhost\n",
        "NODENAME=shop\n",
        "NODENAME=rabbit@$HOSTNAME\n",
        "NODENAME=rabbit@$(hostname -s)\n",
    ],
)
def test_node_name_that_differs_between_nodes_is_refused(tmp_path, text):
    with raises_naming(CommandError, "NODENAME=rabbit@localhost", ENV_FILE, "already has data"):
        build(tmp_path, text)


@pytest.mark.parametrize(
    ("text", "destination"),
    [
        ("NODENAME=rabbit@localhost\n", ENV_FILE),
        ("export RABBITMQ_NODENAME='rabbit@node1'\n", ENV_FILE),
        ("[Service]\nEnvironment=RABBITMQ_NODENAME=rabbit@localhost\n", DROP_IN),
    ],
)
def test_fixed_node_name_is_accepted(tmp_path, text, destination):
    assert build(tmp_path, text, destination)


def test_data_that_may_stay_behind_needs_no_fixed_name(tmp_path):
    assert build(tmp_path, "NODE_PORT=5672\n", places=f"local_{SHARED}")
