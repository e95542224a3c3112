"""Helpers for running single checks of `azure prove`."""

import os
import shlex

from deploy.azure.client import AzureTarget
from deploy.cli.azure import create_plain_console
from deploy.cluster.settings import load_settings
from deploy.prove.checks import CLUSTER_CHECKS
from deploy.prove.run import CheckRunner
from deploy.prove.temporary_cluster import plan_temporary_cluster
from tests.azure.support.fake_azure.azure import SUBSCRIPTION


def plan_runner(operator):
    """Return a check runner for a cluster that does not exist yet.

    This process must have the operator's environment.
    """
    target = AzureTarget(SUBSCRIPTION, operator.azure.url, operator.azure.url)
    settings = load_settings(operator.folder / "cluster.toml", {})
    cluster = plan_temporary_cluster(target, settings, create_plain_console(), operator.folder)
    return CheckRunner(cluster, operator.folder / "page.html")


def assert_nothing_remains(operator):
    assert operator.azure.snapshot()["groups"] == {}
    assert not [*operator.state.parent.glob("prove-*")]


def change_probe_interval(azure):
    probes = azure.get_resource("loadBalancers", "loadBalancer")["properties"]["probes"]
    probes[0]["properties"]["intervalInSeconds"] = 15


def find_row(function):
    """Return the check that runs this function."""
    (found,) = (check for check in CLUSTER_CHECKS if check.run is function)
    return found


def verdict(runner, check):
    """Run one check and return its verdict."""
    runner.run_check(check)
    return runner.results[-1].verdict


def parse_cleanup_command(output):
    """Return the arguments of the `azure down` command in the output."""
    line = next(line for line in output.splitlines() if " azure down " in line)
    argv = shlex.split(line)
    return argv[argv.index("azure") :]


def init_mariadb(operator, cluster_port=8001):
    """Replace the operator's settings with what `init mariadb` writes."""
    config = operator.folder / "cluster.toml"
    config.unlink()
    operator.deploy("init", "mariadb").expect_success()
    text = config.read_text().replace("cluster_port = 8001", f"cluster_port = {cluster_port}")
    config.write_text(f'ssh_from = "{operator.azure.url}/my-address"\n{text}')


def install_ssh(operator, script="exit 255"):
    """Give the operator an `ssh` that runs a script, because the fake's VMs do not boot."""
    program = operator.folder / "ssh-bin" / "ssh"
    program.parent.mkdir(exist_ok=True)
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    operator.environment["PATH"] = f"{program.parent}{os.pathsep}{operator.environment['PATH']}"
