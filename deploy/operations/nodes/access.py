"""Run commands as root on a cluster's nodes: directly in the lab, and otherwise with `ssh`.

The operator's own `ssh` and its configuration decide about keys, jump hosts and host key checks.
"""

import getpass
import json
import re
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import click

from agent.config.release import Release
from agent.update.packing import pack_program
from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.azure.resources import ADMIN_USERNAME
from deploy.cluster.nodes_info import read_nodes_info
from deploy.lab import LAB_STATE_DIR
from deploy.lab.lab_record import require_lab
from deploy.lab.node import build_exec_command
from deploy.node_programs import node_program
from deploy.state_dir import StateDir
from deploy.status.judging.cluster_view import ClusterView, fetch_cluster_view
from deploy.status.reading.fetch import PARSE_ERRORS, load_cluster_endpoints, sanitize_text
from deploy.util.missing_programs import require_program

DISK_MOVE_SECONDS = 60
EXIT_SSH_FAILED = 255
CALL_TIMEOUT_SECONDS = 120  # This leaves time to confirm a host key or to type a passphrase.
MAX_OUTPUT_BYTES = 1 << 20
SSH_TIMEOUT_OPTIONS = ("-oConnectTimeout=10", "-oServerAliveInterval=10", "-oServerAliveCountMax=3")

AS_ROOT_SCRIPT = 'if [ "$(id -u)" = 0 ]; then exec "$@"; fi; exec sudo -- "$@"'
PROGRAM_ARGV = (
    "python3",
    "-I",
    "-c",
    "import json, sys; text, name, arguments = json.load(sys.stdin); names = {};"
    " exec(text, names); print(); print(json.dumps(names[name](*arguments)))",
)
"""Runs a function of a node program. Its result is the last line, after any login banner."""
STAGED_PROGRAM_ARGV = (
    *PROGRAM_ARGV[:-1],
    "import json, os, sys; text, name, arguments = json.load(open(sys.argv[1]));"
    " os.unlink(sys.argv[1]); names = {}; exec(text, names); sys.exit(names[name](*arguments))",
)
"""Does the same with a call from a file, which it removes. The result is the exit code."""


class NodeAccessError(CommandError):
    """Raised if one node cannot be reached, or cannot run a command."""


@dataclass(frozen=True)
class NodeAccess:
    """The way onto the nodes of one cluster."""

    nodes: Mapping[str, Mapping[str, str]]  # These are the entries of `nodes_info.json`.
    is_lab: bool = False
    is_on_azure: bool = False
    user: str = ""  # If this is empty, the operator's SSH configuration chooses the user.

    def require_node(self, name: str) -> str:
        """Return `name` if it is a node of the cluster, and raise `CommandError` otherwise."""
        if name not in self.nodes:
            raise CommandError(
                f"The cluster has no node named {name!r}. Its nodes are {', '.join(self.nodes)}."
            )
        return name

    def build_command(
        self, name: str, argv: Sequence[str], ssh_options: Sequence[str] = ("-T",)
    ) -> list[str]:
        """Return the local command line that runs `argv`, word for word, as root on a node."""
        if self.is_lab:
            lab = require_lab()
            try:
                return build_exec_command(lab.get_node(name), argv)
            except CommandError as error:
                raise NodeAccessError(str(error)) from error
        require_program("ssh")
        address = self.nodes[name]["public_ip"]
        user = self.user
        if self.is_on_azure and not user and not has_configured_user(address):
            user = ADMIN_USERNAME
        login = ["-l", user] if user else []
        remote_command = quote_remote_command(["sh", "-c", AS_ROOT_SCRIPT, "sh", *argv])
        return ["ssh", *SSH_TIMEOUT_OPTIONS, *ssh_options, *login, "--", address, remote_command]

    def run(
        self, name: str, argv: Sequence[str], *, use_terminal: bool = False, **options: Any
    ) -> int:
        """Run a command on a node with this process's streams, and return its exit code.

        `options` are those of `subprocess.run`. Raise `NodeAccessError` if the node is unreachable.
        """
        command = self.build_command(name, argv, ["-t" if use_terminal else "-T"])
        try:
            exit_code = subprocess.run(command, check=False, **options).returncode
        except subprocess.TimeoutExpired as error:
            raise NodeAccessError(f"{name} did not answer within {error.timeout:g} s.") from error
        if exit_code == EXIT_SSH_FAILED and not self.is_lab:
            raise NodeAccessError(self.explain_failure(name, exit_code, options.get("stderr")))
        return exit_code

    def call(self, name: str, function: Callable[..., Any], *arguments: object) -> Any:
        """Run a function of a node program on a node, and return its result.

        Raise `NodeAccessError` if that fails, or if the result does not have the declared type.
        """
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            exit_code = self.run(
                name,
                PROGRAM_ARGV,
                input=encode_call(function, *arguments),
                stdout=output,
                stderr=errors,
                timeout=CALL_TIMEOUT_SECONDS,
            )
            if exit_code:
                raise NodeAccessError(self.explain_failure(name, exit_code, errors))
            result_type = function.__annotations__["return"] or type(None)
            try:
                return from_json(result_type, json.loads(read_last_line(output)))
            except PARSE_ERRORS as error:
                raise NodeAccessError(f"{name} sent an answer that cannot be read.") from error

    def call_with_streams(
        self, name: str, function: Callable[..., int], *arguments: object, use_terminal: bool
    ) -> int:
        """Run a function of a node program with this process's streams, and return the exit code.

        The program is too long for a command line, so a first login leaves it in a file. Raise
        `NodeAccessError` if that login fails.
        """
        path = f"/run/active-passive-call-{secrets.token_hex(8)}"
        with tempfile.TemporaryFile() as errors:
            if exit_code := self.run(
                name,
                ("sh", "-c", 'umask 077; cat > "$0"', path),
                input=encode_call(function, *arguments),
                stdout=subprocess.DEVNULL,
                stderr=errors,
                timeout=CALL_TIMEOUT_SECONDS,
            ):
                raise NodeAccessError(self.explain_failure(name, exit_code, errors))
        options = ["-t" if use_terminal else "-T"]
        command = self.build_command(name, (*STAGED_PROGRAM_ARGV, path), options)
        return subprocess.run(command, check=False).returncode

    def explain_failure(self, name: str, exit_code: int, errors: IO[bytes] | None) -> str:
        """Return why a command failed on a node, given the file with its error output, if any."""
        last_line = sanitize_text(read_last_line(errors)).rstrip(".") if errors else ""
        detail = last_line or f"exit code {exit_code}"
        if exit_code != EXIT_SSH_FAILED:
            return f"Could not run a command as root on {name} ({detail})."
        entry = self.nodes[name]
        if last_line == "Host key verification failed":
            address = entry["public_ip"]
            return (
                f"ssh does not trust the host key of {name} at {address}. If the VM was replaced,"
                f" first run `ssh-keygen -R {address}`. To accept the key, run `ssh {address}` at a"
                " terminal."
            )
        if entry["public_ip"] == entry["private_ip"]:
            route = (
                "The node has no public address, so connect from its network, or set ProxyJump in"
                " ~/.ssh/config."
            )
        else:
            route = "The node may be down, or `ssh_from` may not include your current address."
        return (
            f"Could not reach {name} at {entry['public_ip']} over SSH ({detail}). {route} If the"
            " login was refused, set User and IdentityFile for that address in ~/.ssh/config."
        )


def quote_remote_command(argv: Sequence[str]) -> str:
    """Return a command as the one argument that sshd hands to a shell on the node."""
    command = shlex.join(argv)
    if sys.platform == "win32":
        # The `ssh` of Git for Windows reads two backslashes in its command line as one. They are
        # inside single quotes here, so closing and reopening the quotes keeps them apart.
        return re.sub(r"\\(?=\\)", r"\g<0>''", command)
    return command


def open_node_access(state_dir: Path) -> NodeAccess:
    """Return the way onto the nodes of the cluster with this state directory."""
    state = StateDir(state_dir)
    is_on_azure = state.is_on_azure
    nodes = read_nodes_info(state.nodes_file)
    return NodeAccess(nodes, is_lab=state_dir == LAB_STATE_DIR, is_on_azure=is_on_azure)


def call_nodes(
    report: Callable[[str], None],
    access: NodeAccess,
    names: Iterable[str],
    function: Callable[..., Any],
    *arguments: object,
) -> dict[str, Any]:
    """Run a function of a node program on each node, and return the results by node name.

    A node that fails is reported and left out.
    """
    results = {}
    for name in names:
        try:
            results[name] = access.call(name, function, *arguments)
        except NodeAccessError as error:
            report(str(error))
    return results


def validate_majority(
    release: Release, names: Iterable[str], *, outcome: str, condition: str = "can be reached"
) -> None:
    """Raise `CommandError` unless the named nodes, which meet `condition`, are a majority.

    `outcome` says what the command has left undone.
    """
    count = len(set(names))
    if count <= len(release.nodes) // 2:
        raise CommandError(
            f"{outcome}, because only {count} of {len(release.nodes)} nodes {condition}, and a"
            " majority is required. Start or repair the other nodes, and run this command again."
        )


def has_configured_user(address: str) -> bool:
    """Return whether the operator's SSH configuration names a user for an address."""
    result = subprocess.run(
        ["ssh", "-G", "--", address],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=CALL_TIMEOUT_SECONDS,
        check=False,
    )
    # Without such a line, ssh reports the local user's name. It may add a Windows domain.
    lines = result.stdout.decode(errors="replace").lower().splitlines()
    users = [line.removeprefix("user ") for line in lines if line.startswith("user ")]
    return any(user.rpartition("\\")[2] != getpass.getuser().lower() for user in users)


def encode_call(function: Callable[..., Any], *arguments: object) -> bytes:
    """Return the input with which `PROGRAM_ARGV` runs a function of a node program.

    The node receives the module that defines `function`, and all modules that it imports.
    """
    program = pack_program(f"{function.__module__.replace('.', '/')}.py")
    return json.dumps([program, function.__name__, arguments]).encode()


def read_output(file: IO[bytes]) -> str:
    """Return what a process has written to a file."""
    file.seek(0)
    return file.read(MAX_OUTPUT_BYTES).decode(errors="replace")


def read_last_line(file: IO[bytes]) -> str:
    """Return the last line that a process has written to a file."""
    return read_output(file).strip().rpartition("\n")[2]


def find_disk_holder(view: ClusterView) -> str | None:
    """Return the node that has mounted the shared disk and is not giving it up, or None."""
    for node in view.nodes:
        if node.has_fresh_status and node.has_mounted_disk and node.reason_code != "stopping":
            return node.node
    return None


def is_disk_moving(view: ClusterView) -> bool:
    """Return whether no node is active, and a full shared disk makes the nodes take turns."""
    codes = {warning.code for node in view.nodes for warning in node.warnings}
    return view.active is None and "disk_full" in codes


def find_active_node(state_dir: Path, access: NodeAccess) -> str:
    """Return the name of the active node, or raise `CommandError` if there is none.

    A node that has mounted the shared disk counts even if its service does not start, so that the
    operator can repair the data. Nodes behind a jump host cannot be asked for their status over
    HTTP, so they are asked over SSH.
    """
    cluster = load_cluster_endpoints(state_dir)
    deadline = time.monotonic() + DISK_MOVE_SECONDS
    view = fetch_cluster_view(cluster)
    if not find_disk_holder(view) and is_disk_moving(view):
        click.echo("Waiting for a node to mount the shared disk, which is full.", err=True)
    while not find_disk_holder(view) and is_disk_moving(view) and time.monotonic() < deadline:
        time.sleep(1)
        view = fetch_cluster_view(cluster)
    if name := view.active or find_disk_holder(view):
        return name
    if view.is_reachable:
        raise CommandError(view.summary)
    return ask_nodes_which_is_active(access)


def ask_nodes_which_is_active(access: NodeAccess) -> str:
    """Log in to the nodes in turn, and return the active one. Raise `CommandError` if none is."""
    problems = []
    for name in access.nodes:
        try:
            if access.call(name, node_program.is_active):
                return name
        except NodeAccessError as error:
            problems.append(str(error))
    raise CommandError("\n".join(["No active node was found.", *problems]))


def select_nodes(state_dir: Path, access: NodeAccess, selector: str) -> list[str]:
    """Return the nodes that an argument stands for: a node's name, `active` or `all`."""
    if selector == "all" and selector not in access.nodes:
        return list(access.nodes)
    if selector == "active" and selector not in access.nodes:
        return [find_active_node(state_dir, access)]
    return [access.require_node(selector)]
