"""Define the record in which a node tells the operator of a problem."""

from typing import Annotated, NamedTuple

from agent.util.json_codec import OMIT_IF_DEFAULT

PUBLISH_COMMAND = "`active-passive publish --config cluster.toml`"


class NodeWarning(NamedTuple):
    """A problem with which the node keeps running. docs/codes.md lists all codes.

    The message and the remedy begin in lower case and have no final period. Both are published, so
    they must not quote the output of another program. The message must stay the same for as long as
    the problem does, because the web hook gets each distinct message once.

    A command in the remedy stands in backticks. It runs as root on the node, unless it begins with
    `active-passive`. `status` turns it into a `shell` command, so do not say where to type it.
    """

    code: Annotated[str, "code"]
    message: Annotated[str, "message"]
    remedy: Annotated[str, "remedy"] = ""
    # This is False if the operator has caused the condition on purpose, or is told in another way.
    should_notify: Annotated[bool, "notify"] = True
    # This is True if a promotion of the node is certain to fail because of the problem.
    blocks_takeover: Annotated[bool, "blocks_takeover", OMIT_IF_DEFAULT] = False
    unit: Annotated[str | None, "unit", OMIT_IF_DEFAULT] = None
    happened_at: Annotated[int | None, "at", OMIT_IF_DEFAULT] = None  # The Unix time of an event.
    units: Annotated[tuple[str, ...], "units", OMIT_IF_DEFAULT] = ()  # The units that were killed.
    # This is True if the remedy takes the node out of service, or may break it.
    is_disruptive: Annotated[bool, "disruptive", OMIT_IF_DEFAULT] = False
    # The node whose journal has the cause, if that may be another one than the node that warns.
    node: Annotated[str | None, "node", OMIT_IF_DEFAULT] = None

    def __str__(self) -> str:
        return f"{self.message}; {self.remedy}" if self.remedy else self.message
