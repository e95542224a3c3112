"""Assemble the commands of `python -m deploy` into one click group.

Only the command that runs is imported. `--help` needs none, because it has their summaries here.
"""

from collections.abc import Callable

import click

from agent import __version__
from deploy.util.lazy_mapping import LazyMapping
lazy from deploy.cli import (
    azure,
    backup,
    check,
    drill,
    init,
    join,
    keys,
    lab,
    node_files,
    patch,
    plan,
    publish,
    recover,
    roles,
    rollback,
    shell,
    status,
    stop_and_start,
)
lazy from deploy.prove.cli import prove_command

COMMANDS_BY_TASK = {
    "Create a cluster": {
        "init": "Create a cluster.toml, or copy an example.",
        "lab": "Run a test cluster (the lab) on this machine.",
        "plan": "Print what `azure up` would create, without signing in.",
        "azure": "Create, update or delete the cluster on Azure.",
        "join": "Form a cluster from existing VMs.",
    },
    "Observe a cluster": {
        "status": "Show whether clients are served, and what to do if not.",
        "watch": "Show a live `status` with the most recent changes.",
        "history": "List the outages, and when and why the active node changed.",
        "logs": "Show the journal of your service and of the cluster.",
        "shell": "Open a root shell or run a command on a node.",
        "run": "Run a one-off command with the settings of a unit.",
    },
    "Move the active role": {
        "switchover": "Make another node active for a limited time.",
        "drain": "Move the active role off a node and keep the node passive.",
        "undrain": "Allow a drained node to become active again.",
        "order": "Set which nodes are preferred as the active node.",
        "failback": "Set when the preferred node takes over after a failover.",
        "maintenance": "Suspend planned moves of the active role for a while.",
    },
    "Restore data": {
        "backup": "Make a backup now, or list the backups.",
        "restore": "Replace the service's data with a backup.",
        "stop": "Stop the service on all nodes, to restore its data.",
        "start": "Undo `stop`, and wait until clients are served.",
    },
    "Update a cluster": {
        "publish": "Roll out a new agent, new settings or a service version.",
        "rollback": "Go back to an earlier version of your service.",
        "patch": "Install operating system updates, one node at a time.",
        "keys": "Manage the signing keys and the cluster key.",
        "recover": "Rebuild the state directory from a running cluster.",
    },
    "Test a cluster": {
        "check": "Check the nodes for configuration mistakes.",
        "drill": "Fail over and back, and measure the outage for clients.",
    },
    "Install nodes with your own tools": {
        "user-data": "Print the cloud-init user data that sets up a node.",
        "agent": "Print loader.py, the agent program that every node runs.",
    },
}
"""Each command's name and the first line of its help, in the order of docs/commands.md."""


def load_azure_command() -> click.Command:
    """Return the `azure` group with `prove`, which is defined in a higher layer."""
    azure.azure_command.add_command(prove_command)
    return azure.azure_command


COMMAND_LOADERS: dict[str, Callable[[], click.Command]] = {
    "agent": lambda: node_files.agent_command,
    "azure": load_azure_command,
    "backup": lambda: backup.backup_command,
    "check": lambda: check.check_command,
    "drain": lambda: roles.drain_command,
    "drill": lambda: drill.drill_command,
    "failback": lambda: roles.failback_command,
    "history": lambda: status.history_command,
    "init": lambda: init.init_command,
    "join": lambda: join.join_command,
    "keys": lambda: keys.keys_command,
    "lab": lambda: lab.lab_command,
    "logs": lambda: shell.logs_command,
    "maintenance": lambda: roles.maintenance_command,
    "order": lambda: roles.order_command,
    "patch": lambda: patch.patch_command,
    "plan": lambda: plan.plan_command,
    "publish": lambda: publish.publish_command,
    "recover": lambda: recover.recover_command,
    "restore": lambda: backup.restore_command,
    "rollback": lambda: rollback.rollback_command,
    "run": lambda: shell.run_command,
    "shell": lambda: shell.shell_command,
    "start": lambda: stop_and_start.start_command,
    "status": lambda: status.status_command,
    "stop": lambda: stop_and_start.stop_command,
    "switchover": lambda: roles.switchover_command,
    "undrain": lambda: roles.undrain_command,
    "user-data": lambda: node_files.user_data_command,
    "watch": lambda: status.watch_command,
}

HELP_TABLE_SPACING = 6
"""The columns that click reserves for indentation and gaps in a list of commands."""


class TaskGroup(click.Group):
    """A click group whose help lists the commands by task instead of alphabetically."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one section per task, with the summaries of all sections aligned."""
        name_width = max(map(len, self.list_commands(ctx)))
        summary_width = formatter.width - HELP_TABLE_SPACING - name_width
        for task, summaries in COMMANDS_BY_TASK.items():
            commands = [click.Command(name, help=summary) for name, summary in summaries.items()]
            rows = [
                (f"{command.name:{name_width}}", command.get_short_help_str(summary_width))
                for command in commands
            ]
            with formatter.section(task):
                formatter.write_dl(rows)


@click.group(
    "deploy",
    cls=TaskGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    commands=LazyMapping(COMMAND_LOADERS, lambda name: COMMAND_LOADERS[name]()),
)
@click.version_option(__version__, message="%(version)s")
def root_command() -> None:
    """Deploy and operate an active-passive cluster, on Azure or in a local lab."""
