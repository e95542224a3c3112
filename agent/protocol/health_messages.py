"""The messages for a failed health check, which markers carry in an older wording."""

HEALTH_TIMEOUT_TEMPLATE = "the health check {} timed out after {} s"
HEALTH_FAILURE_TEMPLATE = "the health check {} failed{}"
"""The second value is the exit code in parentheses, or empty if it is unknown."""
