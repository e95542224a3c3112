"""Correct the advice of agents up to 0.12.0 where it does not work, or is unsafe, as written."""

CORRECTIONS = {
    " (run `switchover off` to end it)": "; to end it, run `active-passive switchover off`",
    ", or reboot each after running": ", or reboot them one at a time, each after running",
}


def correct_legacy_advice(text: str) -> str:
    """Return a node's message or remedy as a current agent would word its advice."""
    for old, new in CORRECTIONS.items():
        text = text.replace(old, new)
    return text
