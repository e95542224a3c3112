"""Find the directories without which an administrator cannot log in to a passive node.

Unlike the rules in path_rules.py, this one applies only to a directory that is not shared yet. A
cluster that has its data in such a directory must go on mounting it.
"""

from pathlib import Path

ADMINISTRATOR_GROUPS = ("admin", "sudo")
LOGIN_PATHS = (
    "/etc/netplan",
    "/etc/network",
    "/etc/pam.d",
    "/etc/security",
    "/etc/ssh/sshd_config.d",
    "/etc/sudoers.d",
    "/home/azureuser/.ssh",  # The lab lacks this account, but must refuse what Azure would.
    "/root/.ssh",
    "/usr/libexec/sudo",
    "/var/lib/waagent",  # `az vm run-command` is the way in when SSH fails.
)


def list_administrator_key_directories() -> list[Path]:
    """Return the directories with the SSH keys of the accounts that may use sudo."""
    # `deploy` imports this module on systems without these two.
    import grp  # noqa: PLC0415
    import pwd  # noqa: PLC0415

    groups = [group for group in grp.getgrall() if group.gr_name in ADMINISTRATOR_GROUPS]
    names = {name for group in groups for name in group.gr_mem}
    return [Path(user.pw_dir, ".ssh") for user in pwd.getpwall() if user.pw_name in names]


def find_hidden_login_path(directory: Path) -> Path | None:
    """Return a path that logins need and that sharing a directory would hide, or None."""
    paths = (*list_administrator_key_directories(), *map(Path, LOGIN_PATHS))
    return next((path for path in paths if path.is_relative_to(directory)), None)
