"""Correct the advice of agents up to 0.12.1 where it does not work, or is unsafe, as written."""

from agent.util.node_warning import NodeWarning
from deploy.status.node_view import NodeView

DISRUPTIVE_COMMANDS = ("&& reboot`", "`apt-get dist-upgrade`", "; systemctl start setup")

CORRECTIONS = {
    " (run `switchover off` to end it)": "; to end it, run `active-passive switchover off`",
    ", or reboot each after running": ", or reboot them one at a time, each after running",
}


def correct_legacy_advice(text: str) -> str:
    """Return a node's message or remedy as a current agent would word its advice."""
    for old, new in CORRECTIONS.items():
        text = text.replace(old, new)
    return text


def has_unmarked_disruptive_remedy(node: NodeView, warning: NodeWarning) -> bool:
    """Return whether such an agent, which does not say so itself, advises a disruptive command."""
    is_old_agent = node.recently_active is None
    return is_old_agent and any(command in warning.remedy for command in DISRUPTIVE_COMMANDS)
