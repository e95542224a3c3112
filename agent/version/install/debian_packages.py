"""Installs Debian packages without starting their services."""

import contextlib
import fcntl
import os
import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.util.files import read_optional_text, write_atomic
from agent.util.programs import ProgramError, run_program
from agent.util.refusal import RefusalError
from agent.version.install.accounts import record_new_accounts
from agent.version.install.boot_links import disable_new_servers, keep_new_servers_disabled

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
REMOVAL_PATTERN = re.compile(r"(?m)^Remv ([\w.+:-]+)")  # This is a line of `apt-get --simulate`.
MAX_NAMED_CONFLICTS = 3


@contextlib.contextmanager
def hold_apt_lock(root: Path) -> Iterator[None]:
    """Hold dpkg's frontend lock during the block. Raise `RefusalError` if it stays taken."""
    deadline = time.monotonic() + APT_LOCK_TIMEOUT_SECONDS
    with (root / APT_LOCK_PATH).open("ab") as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() > deadline:
                message = "another program is installing packages; let it finish"
                raise RefusalError("apt_locked", message)
            time.sleep(1)
        yield


@contextlib.contextmanager
def forbid_service_starts(root: Path) -> Iterator[None]:
    """Keep Debian packages from starting their services during the block, through policy-rc.d.

    If the node has a policy-rc.d of its own, that is renamed and restored afterwards.
    """
    policy = root / START_POLICY_PATH
    original = policy.with_name(f"{policy.name}.before-cluster")
    # After a power cut, the existing policy may be our own.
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
    query = ("dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status}\n")
    output = run_program(*query, capture_stdout=True)
    return {line.split()[0] for line in output.splitlines() if line.endswith(" installed")}


def explain_uninstallable_package(name: str) -> RefusalError:
    """Return an error that names the packages in the way of one, or says that apt lacks it."""
    command = [word for word in APT_INSTALL_COMMAND if word != "--no-remove"]
    removed = []
    with contextlib.suppress(ProgramError):
        plan = run_program(*command, "--simulate", name, capture_stdout=True)
        removed = REMOVAL_PATTERN.findall(plan)[:MAX_NAMED_CONFLICTS]
    if not removed:
        message = f"apt has no installable package {name}; correct `packages` in cluster.toml"
        return RefusalError("package_unavailable", message)
    return RefusalError(
        "package_conflict",
        f"{name} conflicts with the installed {', '.join(removed)}; choose another package, or"
        " uninstall the old one on each node while it is passive",
    )


def explain_apt_failure(names: Sequence[str], *, has_update_succeeded: bool) -> RefusalError:
    """Return an error that says why `apt-get install` has failed for these packages.

    The message is published, so it cannot quote apt's output. Instead, a dry run for each package
    shows whether one of them is to blame.
    """
    if not has_update_succeeded:
        message = "`apt-get update` failed; check the node's network and package sources"
        return RefusalError("apt_update_failed", message)
    for name in names:
        try:
            run_program(*APT_INSTALL_COMMAND, "--simulate", name, capture_stdout=True)
        except ProgramError:
            return explain_uninstallable_package(name)
    return RefusalError("apt_install_failed", f"apt could not install {', '.join(names)}")


def try_update_package_lists() -> bool:
    """Run `apt-get update`, and return whether it has reached all package sources."""
    try:
        run_program("apt-get", "update", "--error-on=any")
    except ProgramError:
        return False
    return True


def install_packages(root: Path, names: Sequence[str]) -> None:
    """Install the missing Debian packages, without starting or enabling their servers.

    The servers may run only on the active node, where the cluster starts them. Raises
    `RefusalError` if apt fails.
    """
    installed = list_installed_packages()
    missing = [name for name in names if name not in installed]
    if not missing:
        disable_new_servers(root)  # A power cut may have interrupted the last attempt.
        return
    # An unreachable source is no error yet, because the packages may come from another one.
    has_update_succeeded = try_update_package_lists()
    try:
        # The lock comes first, or the users and servers of another apt run would count as ours.
        with (
            hold_apt_lock(root),
            record_new_accounts(root),
            keep_new_servers_disabled(root),
            forbid_service_starts(root),
        ):
            # Interrupting dpkg would leave broken packages, so it has no timeout.
            command = (*APT_INSTALL_COMMAND, *missing)
            run_program(*command, timeout_seconds=None, variables=APT_VARIABLES)
    except ProgramError:
        raise explain_apt_failure(missing, has_update_succeeded=has_update_succeeded) from None
