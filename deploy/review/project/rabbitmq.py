"""Refuses a RabbitMQ whose node name, and with it the place of its data, differs between nodes."""

import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from agent.data.listed_places import is_inside_any
from deploy.cluster.service import Service

RABBITMQ_NAME = "rabbitmq-server"
RABBITMQ_HOME = PurePosixPath("/var/lib/rabbitmq")
NODE_NAME_PATTERN = re.compile(rb"(?m)^[^#;\n]*NODENAME=(\S+)")
HOST_NAME_PATTERN = re.compile(rb"(?i)[$`][({]?(hostname|uname)|%[Hl]")


def is_fixed_node_name(value: bytes) -> bool:
    """Return whether a value is the same on all nodes. RabbitMQ adds the host to a bare name."""
    return bool(re.search(rb"[@$]", value)) and not HOST_NAME_PATTERN.search(value)


def refuse_changing_rabbitmq_name(service: Service, configuration: Iterable[bytes]) -> None:
    """Raise `CommandError` if RabbitMQ has shared data, and no shipped file fixes its name."""
    runs_rabbitmq = RABBITMQ_NAME in service.packages or f"{RABBITMQ_NAME}.service" in service.units
    shared = [name for name in service.directories if "rabbitmq" in name]
    if not runs_rabbitmq or not (shared or is_inside_any(RABBITMQ_HOME, service.directories)):
        return
    values = (value for content in configuration for value in NODE_NAME_PATTERN.findall(content))
    if not any(map(is_fixed_node_name, values)):
        raise service.config.make_error(
            "RabbitMQ would start empty after a move, because it keeps its data under its node"
            " name, which contains the host name. If it already has data, keep its present name:"
            " see docs/servers.md#give-rabbitmq-a-fixed-node-name. Otherwise, write"
            " NODENAME=rabbit@localhost into a file rabbitmq-env.conf, and add"
            ' "/etc/rabbitmq/rabbitmq-env.conf" = "rabbitmq-env.conf" to `files`.',
            "directories",
            *shared[:1],
        )
