"""Read the settings of a lab that version 0.1.0 has started."""

from typing import Any


def add_missing_lab_settings(saved: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with `look_seconds`. Such a lab runs one election cycle per period."""
    return {"look_seconds": saved["period_seconds"]} | saved
