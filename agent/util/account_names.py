"""Look up the names of the users and groups that own files."""

import contextlib
import grp
import pwd


def name_owner(user_id: int, group_id: int) -> tuple[str, str]:
    """Return the names of a user and a group. An ID without an account stays a number."""
    user, group = str(user_id), str(group_id)
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(user_id).pw_name
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(group_id).gr_name
    return user, group
