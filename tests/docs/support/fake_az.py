"""Stand in for the Azure CLI in the manual's commands for the shared disk.

The resources are in the JSON file that $FAKE_AZ_STATE names. An unknown command, option or query is
an error. The options and refusals follow version 2.91 of the Azure CLI.
"""

import argparse
import json
import os
import sys
from pathlib import Path

EXIT_NOT_FOUND = 3
OPTIONS_BY_COMMAND = {
    "disk create": "resource-group name source sku max-shares tags",
    "disk delete": "resource-group name",
    "disk show": "resource-group name query",
    "lock delete": "resource-group name resource resource-type",
    "snapshot create": "resource-group name source sku incremental",
    "snapshot list": "resource-group",
    "snapshot show": "resource-group name query",
    "vm disk detach": "resource-group name vm-name",
}


def format_id(group, kind, name):
    return f"/subscriptions/0/resourceGroups/{group}/providers/Microsoft.Compute/{kind}/{name}"


def parse_arguments(arguments):
    """Return the command and its options, all of which are required."""
    command = " ".join(arguments).partition(" --")[0]
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for option in OPTIONS_BY_COMMAND[command].split():
        parser.add_argument(f"--{option}", required=True)
    parser.add_argument("--output", choices=["none", "table", "tsv"])
    if command == "disk delete":
        parser.add_argument("--yes", action="store_true", required=True)
    return command, parser.parse_args(arguments[len(command.split()) :])


def get_resource(resources, resource_id):
    if resource_id not in resources:
        print(f"ERROR: (ResourceNotFound) {resource_id} was not found.", file=sys.stderr)
        sys.exit(EXIT_NOT_FOUND)
    return resources[resource_id]


def show_resource(resources, resource_id, options):
    resource = get_resource(resources, resource_id)
    lines = {"id": [resource_id], "managedByExtended": resource.get("vms", [])}[options.query]
    for line in lines:
        print(line if options.output == "tsv" else json.dumps(line))


def create_resource(resources, resource_id, options):
    """Copy the source. Azure does not copy it again if the resource exists."""
    source = get_resource(resources, options.source)
    properties = {key: getattr(options, key, None) for key in ("sku", "max_shares", "tags")}
    resources.setdefault(resource_id, {"data": source["data"], **properties})


def delete_disk(resources, disk_id):
    disk = resources.get(disk_id, {})
    if disk.get("lock"):
        sys.exit("ERROR: (ScopeLocked) The disk is locked.")
    if disk.get("vms"):
        sys.exit("ERROR: (OperationNotAllowed) The disk is attached to a VM.")
    resources.pop(disk_id, None)


def detach_disk(disk, vm_id):
    if vm_id not in disk["vms"]:
        sys.exit("ERROR: No disk with that name was found.")
    disk["vms"].remove(vm_id)


def run_command(resources, command, options):
    group = options.resource_group
    if command == "snapshot list":
        print(*(key for key in resources if format_id(group, "snapshots", "") in key), sep="\n")
        return
    kind = "snapshots" if command.startswith("snapshot") else "disks"
    resource_id = format_id(group, kind, options.name)
    match command.split():
        case [_, "show"]:
            show_resource(resources, resource_id, options)
        case [_, "create"]:
            create_resource(resources, resource_id, options)
        case ["disk", "delete"]:
            delete_disk(resources, resource_id)
        case ["vm", "disk", "detach"]:
            vm_id = format_id(group, "virtualMachines", options.vm_name)
            detach_disk(get_resource(resources, resource_id), vm_id)
        case ["lock", "delete"]:
            locked_kind = options.resource_type.removeprefix("Microsoft.Compute/")
            disk = get_resource(resources, format_id(group, locked_kind, options.resource))
            if disk.get("lock") == options.name:
                del disk["lock"]


def main():
    command, options = parse_arguments(sys.argv[1:])
    path = Path(os.environ["FAKE_AZ_STATE"])
    state = json.loads(path.read_text())
    state["calls"].append(command)
    try:
        if len(state["calls"]) == state["failing_call"]:
            sys.exit("ERROR: (InternalServerError) Try again later.")
        run_command(state["resources"], command, options)
    finally:
        path.write_text(json.dumps(state))


if __name__ == "__main__":
    main()
