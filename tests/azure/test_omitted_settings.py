"""On Azure, the defaults are safe, and an omitted setting changes nothing unasked."""

import pytest

from deploy.release.edit import deserialize_release
from tests.azure.support.helpers import list_mutations, run_up
from tests.azure.support.lost_vms import delete_vms
from tests.azure.support.templates import deploy_template, generate_template
from tests.support.messages import assert_names
from tests.support.printed_lines import list_printed_names, paste_printed_lines

OFFICE = "203.0.113.0/24"
UBUNTU = "Canonical:ubuntu-24_04-lts:server:latest"
SERVICE = '[service]\nunits = ["shop"]\n'


def configure(operator, service=SERVICE, **changes):
    """Write the settings of a restricted database. None deletes a line."""
    operator.write_settings(**{"ports": ["5432"], "http_from": [OFFICE], **changes})
    with (operator.folder / "cluster.toml").open("a") as file:
        file.write(service)


def list_sources(operator, port):
    """Return the sources that node1's own rules admit to a port."""
    found = set()
    for rule in operator.azure.get_firewall_rules("node1").values():
        ports = rule.get("destinationPortRanges") or [rule["destinationPortRange"]]
        if str(port) in ports and rule["access"] == "Allow":
            found.update(rule.get("sourceAddressPrefixes") or [rule["sourceAddressPrefix"]])
    return found


def read_image_publisher(operator, node):
    vm = operator.azure.get_resource("virtualMachines", node)
    return vm["properties"]["storageProfile"]["imageReference"]["publisher"]


def expect_refusal(operator, command="up"):
    """Run a command that must refuse without a request that changes something."""
    operator.azure.log.records.clear()
    output = operator.run(command, *(["--yes"] if command == "up" else [])).expect_error()
    assert list_mutations(operator.azure) == []
    return output


def paste(operator, output):
    return paste_printed_lines(output, operator.folder / "cluster.toml")


def list_resource_writes(operator):
    return [one.path for one in list_mutations(operator.azure) if "/subscriptions/" in one.path]


@pytest.mark.parametrize("command", ["up", "template"])
@pytest.mark.parametrize(
    ("service", "changes"),
    [
        (SERVICE, {"http_from": None, "ports": None}),
        ("", {"http_from": None}),
        (SERVICE, {"http_from": ["192.0.2.0/24"]}),
        (SERVICE, {"http_from": ["192.0.2.0/24"], "frontend": "internal"}),
    ],
    ids=["service", "other port", "placeholder", "internal placeholder"],
)
def test_new_cluster_must_name_its_clients(operator, command, service, changes):
    configure(operator, service, **changes)
    assert_names(expect_refusal(operator, command), "http_from")


def test_service_gets_safe_defaults_and_keeps_its_filter(operator):
    configure(operator)
    run_up(operator)
    assert operator.read_state("endpoints")["cluster_port"] == "8001"
    assert list_sources(operator, 8001).isdisjoint({OFFICE, "Internet"})
    assert read_image_publisher(operator, "node1") == "Debian"

    configure(operator, http_from=None)
    assert paste(operator, expect_refusal(operator)) == {"http_from"}
    operator.run("plan").expect_success()
    assert list_sources(operator, 5432) == {OFFICE}

    configure(operator, service="", cluster_port=8001)
    assert_names(expect_refusal(operator), "setup = []")
    configure(operator, service="", cluster_port=8001, setup=[])
    run_up(operator)
    release = deserialize_release(operator.azure.web_files["bootstrap/release.json"], "site")
    assert release.application is None


def test_plain_cluster_needs_no_file_and_keeps_port_80_open(newcomer):
    url = newcomer.azure.url
    command = ("azure", "up", "--yes", "--arm-endpoint", url, "--authority", url)
    for _ in range(2):
        newcomer.deploy(*command, "--ssh-from", f"{url}/my-address").expect_success()
    assert list_sources(newcomer, 80) == {"Internet"}
    assert newcomer.read_state("endpoints")["cluster_port"] == "80"


def test_options_are_not_undone_and_the_printed_lines_keep_them(operator):
    ranges = [f"203.0.113.{number}/32" for number in range(200)]
    options = {
        "region": ["northeurope"],
        "size": ["Standard_D2s_v5"],
        "image": [UBUNTU],
        "http-from": ranges,
        "ports": ["5432", "udp/7-9"],
        "cluster-port": [8011],
        "idle-minutes": [30],
        "tcp-reset": ["false"],
        "tags": ["cost=center=4 2"],
        "disk-gib": [4],
        "pause-seconds": [7],
        "unhealthy": ["stop"],
    }
    run_up(operator, *(f"--{name}={one}" for name, values in options.items() for one in values))
    assert paste(operator, expect_refusal(operator)) == {name.replace("-", "_") for name in options}
    operator.run("up", "--yes").expect_success()
    assert list_resource_writes(operator) == []
    operator.run("plan").expect_success()


def test_deleted_line_is_printed_and_returns_to_its_default(standing):
    standing.write_settings(idle_minutes=30)
    run_up(standing)
    standing.write_settings()
    assert_names(standing.run("up", "--yes").expect_success(), "idle_minutes = 30")
    balancer = standing.azure.get_resource("loadBalancers", "loadBalancer")["properties"]
    assert balancer["loadBalancingRules"][0]["properties"]["idleTimeoutInMinutes"] == 4


def test_image_is_not_guessed_after_the_loss_of_all_vms(operator):
    run_up(operator, f"--image={UBUNTU}")
    delete_vms(operator, ["node1", "node2", "node3"])
    assert paste(operator, expect_refusal(operator)) == {"image"}
    run_up(operator)
    assert read_image_publisher(operator, "node2") == "Canonical"


def test_template_of_a_running_cluster_guesses_nothing(standing):
    (standing.state / "settings.json").unlink()  # `recover` does not write this file.
    output = expect_refusal(standing, "template")
    assert list_printed_names(output) == {"image", "http_from", "cluster_port"}


def test_template_of_a_new_cluster_can_be_exported_again(operator):
    configure(operator)
    template = generate_template(operator)
    assert generate_template(operator) == template
    assert deploy_template(operator, template).ok
    configure(operator, service="")
    assert paste(operator, expect_refusal(operator, "template")) == {"cluster_port"}
