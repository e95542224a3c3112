"""Installs Debian packages without starting their services."""

import contextlib
import fcntl
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.installer.accounts import record_new_accounts
from agent.installer.boot_links import disable_new_servers, keep_new_servers_disabled
from agent.installer.description import InstallError
from agent.installer.tools import COMMAND_TIMEOUT_SECONDS, call_tool
from agent.util.files import read_optional_text, write_atomic

# Packages ask this program whether they may start a service (invoke-rc.d(8)). It refuses only the
# installer's own packages, so it does no harm if a power cut leaves it behind.
START_POLICY_PATH = "usr/sbin/policy-rc.d"
START_POLICY = """\
#!/bin/sh
[ -z "${CLUSTER_INSTALLS_PACKAGES-}" ] || exit 101
[ ! -x "$0.before-cluster" ] || exec "$0.before-cluster" "$@"
"""
APT_LOCK_PATH = "var/lib/dpkg/lock-frontend"
APT_LOCK_TIMEOUT_SECONDS = 300
APT_VARIABLES = {
    "DEBIAN_FRONTEND": "noninteractive",
    "CLUSTER_INSTALLS_PACKAGES": "yes",
    "NEEDRESTART_SUSPEND": "1",  # needrestart would restart services that have no part in this.
}
APT_INSTALL_COMMAND = (
    "apt-get",
    "install",
    "--yes",
    "--no-install-recommends",
    "--no-remove",
    "--no-upgrade",  # A newer server might convert the data, which the other nodes must read.
    "--option=APT::Cmd::Pattern-Only=true",  # Otherwise a name with a dot is a regular expression.
    "--option=Debug::NoLocking=true",  # The installer holds the lock (`hold_apt_lock`).
    "--option=DPkg::Options::=--force-confold",
)


@contextlib.contextmanager
def hold_apt_lock(root: Path) -> Iterator[None]:
    """Keep other programs from installing packages during the block. Raises `InstallError`."""
    deadline = time.monotonic() + APT_LOCK_TIMEOUT_SECONDS
    with (root / APT_LOCK_PATH).open("ab") as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() > deadline:
                raise InstallError("another program is installing packages; let it finish")
            time.sleep(1)
        yield


@contextlib.contextmanager
def forbid_service_starts(root: Path) -> Iterator[None]:
    """Keep packages from starting services during the block, and then restore the node's policy."""
    policy = root / START_POLICY_PATH
    original = policy.with_name(f"{policy.name}.before-cluster")
    if os.path.lexists(policy) and read_optional_text(policy) != START_POLICY:
        policy.replace(original)
    write_atomic(policy, START_POLICY, sync=True, mode=0o755)
    try:
        yield
    finally:
        if os.path.lexists(original):
            original.replace(policy)
        else:
            policy.unlink()


def list_installed_packages() -> set[str]:
    """Return the names of the packages that are completely installed."""
    output = call_tool("dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status}\n")
    return {line.split()[0] for line in output.splitlines() if line.endswith(" installed")}


def explain_apt_failure(names: Sequence[str], *, has_lists: bool) -> str:
    """Return why apt could not install packages, as far as that is known without its output."""
    if not has_lists:
        return "`apt-get update` failed; check the node's network and package sources"
    for name in names:
        try:
            call_tool(*APT_INSTALL_COMMAND, "--simulate", name)
        except InstallError:
            return f"apt has no installable package {name}; correct `packages` in cluster.toml"
    return f"apt could not install {', '.join(names)}"


def try_update_package_lists() -> bool:
    """Fetch the package lists, and return whether all have arrived."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        command = ("apt-get", "update", "--error-on=any")
        return subprocess.call(command, timeout=COMMAND_TIMEOUT_SECONDS) == 0
    return False


def install_packages(root: Path, names: Sequence[str]) -> None:
    """Install the missing packages, and disable their servers. Raises `InstallError`."""
    installed = list_installed_packages()
    missing = [name for name in names if name not in installed]
    if not missing:
        disable_new_servers(root)  # A power cut may have interrupted the last attempt.
        return
    has_lists = try_update_package_lists()  # A broken source need not be one that matters.
    # The lock comes first, because the accounts and servers of another installation are not ours.
    with (
        hold_apt_lock(root),
        record_new_accounts(root),
        keep_new_servers_disabled(root),
        forbid_service_starts(root),
    ):
        # Interrupting dpkg would leave broken packages, so it has no timeout.
        exit_code = subprocess.call(
            [*APT_INSTALL_COMMAND, *missing], env=os.environ | APT_VARIABLES
        )
    if exit_code != 0:
        raise InstallError(explain_apt_failure(missing, has_lists=has_lists))
