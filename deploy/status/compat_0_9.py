"""Interpret the single `warning` text of agents up to 0.9.0, which do not send warning records."""

from agent.util.node_warning import NodeWarning

START_COMMAND_TEXT = "`sudo systemctl start "
"""Only the warning about a manually stopped service has this text."""


def infer_warnings(text: str | None) -> tuple[NodeWarning, ...]:
    """Return an old agent's warnings as one record, whose message includes any remedies."""
    if not text:
        return ()
    code = "stopped_by_hand" if START_COMMAND_TEXT in text else "unknown"
    return (NodeWarning(code, text, remedy=""),)
