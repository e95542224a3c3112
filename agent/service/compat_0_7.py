"""Recognize the output of the generator of an agent up to 0.7.0, until systemd is reloaded."""

START_GUARD_DROP_IN_UNTIL_0_7 = "role.conf"
