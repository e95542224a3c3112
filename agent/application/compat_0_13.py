"""Correct the advice of the installer of `[service]` up to 0.13.

The installer is part of each version of a service, so a change to its text would cause a rollout.
"""

WRONG_DYNAMIC_USER_ADVICE = "remove that line, or create the directory in a setup script"
DYNAMIC_USER_ADVICE = (
    "share its state directory in /var/lib/private instead, and create that in a setup script:"
    " see docs/service.md#directories"
)


def correct_installer_advice(problem: str) -> str:
    """Return the installer's explanation of a failure, with a remedy that works."""
    return problem.replace(WRONG_DYNAMIC_USER_ADVICE, DYNAMIC_USER_ADVICE)
