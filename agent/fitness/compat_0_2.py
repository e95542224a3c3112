"""Read the result of the health.sh of version 0.2.0, which quoted the failed check's output."""


def remove_check_output(failure: str) -> str:
    """Turn "NAME says: OUTPUT" into "NAME failed", because the output must not be published."""
    check_name, separator, _ = failure.partition(" says: ")
    return f"{check_name} failed" if separator else failure
