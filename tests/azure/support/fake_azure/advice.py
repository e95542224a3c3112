"""Checks of the advice in an error message. `Operator` applies them to every command."""

import re

from tests.azure.support.fake_azure.policies import VM

SIGN_IN_COMMANDS = ("az login", "az logout")
"""These commands concern a tenant and not a subscription."""


def check_advice(azure, argv, output):
    """Assert that a command's advice is harmless, and that `az` would act on the right account."""
    for command in re.findall(r"`(az [^`]+)`", output):
        names_subscription = re.search(r"--subscription \S|--scope /subscriptions/", command)
        assert names_subscription or command.startswith(SIGN_IN_COMMANDS), command
        assert not re.search(r" (delete|deallocate)\b", command), command
    if list(argv[:2]) == ["azure", "down"]:
        return  # The operator has asked for the deletion.
    for command in re.findall(r"`([^`]+)`", output):
        # Without a program or an option, the command is only mentioned and not suggested.
        if "azure down" not in command or command == "azure down":
            continue
        endangered = list_machines_and_disks(azure, re.findall(r"--name[ =](\S+)", command))
        assert not endangered, f"`{command}` would delete {endangered}:\n{output}"


def list_machines_and_disks(azure, groups):
    """Return the VMs and disks in the last named resource group, or in all if none is named."""
    fragment = f"/resourcegroups/{groups[-1].lower()}/" if groups else ""
    with azure.lock:
        return [
            body["name"]
            for key, body in azure.resources.items()
            if fragment in key and body["type"] in (VM, "Microsoft.Compute/disks")
        ]
