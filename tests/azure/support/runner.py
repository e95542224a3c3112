"""A cluster in the fake Azure, and fresh runners that run the shell steps of the manual's workflow.

The command, the releases and the firewall rules are real. This module models GitHub's runner
and API, `az network nsg rule`, the effect of the rules, and the nodes' reports of a rollout.
"""

import argparse
import copy
import hashlib
import ipaddress
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import time
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple
from urllib.parse import urlsplit

from agent import __version__
from tests.azure.support.credentials import install_az
from tests.azure.support.fake_azure.az import SCRIPT
from tests.azure.support.fake_azure.rules import check_firewall
from tests.azure.support.hints import build_endpoint_options
from tests.docs.support.documents import read_document
from tests.docs.support.workflow import STEPS, WORKFLOW, read_code_blocks
from tests.support.fake_status import make_status_page
from tests.support.forked_commands import start_fork_server
from tests.support.http_server import NOT_FOUND, SILENT, Page, open_web_servers
from tests.support.routes import CLUSTER, COMMAND_SECONDS, write_program

NODES = ("node1", "node2", "node3")
OPERATOR_ADDRESS = "192.0.2.77"
TRIAL_SECONDS = 2
SERVICE = '[service]\nunits = ["web.service"]\nfiles = { "/srv/web/app" = "app" }\n'
SECRET_FILES = ("db-password", "tls.crt", "tls.key")
ROLE_ACTIONS = tuple(json.loads(read_document("docs/pipeline-role.json"))["Actions"])
RULE_OPTIONS = {
    "create": "priority direction access protocol source-address-prefixes destination-port-ranges"
    " output",
    "delete": "",
}
RULE_ACTIONS = {
    "create": (
        "networkSecurityGroups/securityRules/write",
        "locations/operations/read",
        "networkSecurityGroups/securityRules/read",
    ),
    "delete": (
        "networkSecurityGroups/securityRules/delete",
        "locations/operations/read",
        "locations/operationResults/read",
    ),
}
"""The requests that version 2.91 of `az` makes for each command, including those that wait."""

REPOSITORY = "acme/billing"
GITHUB_TOKEN = "token-of-this-job"  # noqa: S105
# Tests that run in the background ignore SIGINT, but GitHub's steps do not.
SHELL = ("env", "--default-signal=INT", "bash", "--noprofile", "--norc", "-eo", "pipefail", "-c")
FAKE_GH = '#!/bin/sh\n[ "$1 $2 $4 $5" = "secret set --env production" ] && cat > "$HOME/$3"\n'


class Commit(NamedTuple):
    """A commit of the service's repository, and the content of its file `app`."""

    sha: str
    build: str


class Run(NamedTuple):
    """The exit code of each step that has run, by name, and the log of all steps."""

    codes: dict[str, int]
    log: str


class Team:
    """An operator who has created a cluster with `init`, and has set up the workflow for it."""

    def __init__(self, cloud, network, resources):
        self.azure = cloud.azure
        self.network = network
        self.numbers = itertools.count(1)
        self.caller = OPERATOR_ADDRESS
        self.outcome = "passes"  # This can also be "fails" or "pending".
        self.proven_versions = {}
        self.first_seen_at = {}
        self.service_sockets = resources.enter_context(ExitStack())
        install_az(cloud, SCRIPT.replace("URL", self.azure.url))
        self.azure.az.run(self.azure, ["login"])  # This stands for the action azure/login.
        self.azure.az.run = partial(self.run_az, self.azure.az.run)
        self.environment = cloud.environment | {
            "AZURE_OPTIONS": " ".join(build_endpoint_options(cloud)),
            "PATH": f"{cloud.folder / 'bin'}:{os.environ['PATH']}",  # This has the tests' openssl.
            "CURL_CA_BUNDLE": str(cloud.certificate),
        }
        self.ann = network.add_computer("ann", self.environment)
        self.status_port = network.settings["cluster_port"]
        reservation = resources.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.service_port = reservation.getsockname()[1]
        self.create_cluster(str(cloud.certificate))
        self.call_from(OPERATOR_ADDRESS)
        self.create_secrets()
        self.commit_build(self.ann.read("app"))
        self.github = resources.enter_context(open_web_servers()).site("127.0.0.1")
        self.github.pages[f"/repos/{REPOSITORY}/git/ref/heads/main"] = self.serve_branch

    def create_cluster(self, certificate):
        ann = self.ann
        ann.type("active-passive init")
        settings = ann.read("cluster.toml").partition("\n[service]")[0]
        files = {
            "cluster.toml": f"{settings}\n{SERVICE}",
            "web.service": "[Service]\nExecStart=/srv/web/app\n",
            "app": "first build\n",
            **dict.fromkeys(SECRET_FILES, "first secret\n"),
        }
        for name, text in files.items():
            (ann.project / name).write_text(text)
        ann.set(
            name=CLUSTER,
            ssh_from=[f"{self.azure.url}/my-address"],  # The default is such a URL too.
            http_from=["192.0.2.0/25"],
            cluster_port=self.status_port,
            ports=[str(self.service_port)],
            secrets=SECRET_FILES,
        )
        ann.type("active-passive azure up --yes")
        for name, info in json.loads((ann.state / "nodes_info.json").read_text()).items():
            custom_data = self.azure.get_custom_data(name)
            node = self.network.boot(name, info["public_ip"], custom_data, certificate)
            self.proven_versions[name] = node.release.application.version
            pages = {
                "/status.json": partial(self.serve_status, node),
                "/probe.html": node.serve_probe,
            }
            for path, page in pages.items():
                node.site.pages[path] = partial(self.serve_behind_firewall, name, page)

    def create_secrets(self):
        """Run the page's commands that create the two secrets."""
        home = self.ann.project.parent
        write_program(home / "bin/gh", FAKE_GH)
        self.ann.own_values["~/.local/state"] = home / "state"
        for block in read_code_blocks("sh"):
            if "gh secret" in block:
                self.ann.type(f"set -e\n{block}")
        # GitHub's command removes the line break at the end of a secret.
        names = ("SIGNING_KEY", "CLUSTER_STATE")
        self.secrets = {name: (home / name).read_text().rstrip() for name in names}

    # ------------------------------------------------------------ the nodes and their firewalls

    def serve_status(self, node, request):
        release = node.release
        version = release.application.version
        seen_at = self.first_seen_at.setdefault(version, time.monotonic())
        outcome = self.outcome if time.monotonic() - seen_at > TRIAL_SECONDS else "pending"
        if outcome == "passes":
            self.proven_versions[node.name] = version
        progress = {}
        if self.proven_versions[node.name] != version:
            reason = {"code": "application_waits"}
            message = f"the node is waiting for its turn to install version {version}"
            if outcome == "fails":
                reason = {"code": "application_failed", "node": "node2", "version": version}
                message = f"version {version} failed on node2: web.service failed or exited"
            progress = {"application_due": message, "codes": {"application_due": reason}}
        generation = release.generation
        page = make_status_page(
            node.name,
            "active" if node.is_active() else "passive",
            version=__version__,
            application=self.proven_versions[node.name],
            release={
                "held": generation,
                "effective": generation,
                "waits_for": [],
                "runs": release.build,
                "proven": True,
            },
            **progress,
        )
        return page(request)

    def serve_behind_firewall(self, name, page, request):
        return page(request) if self.is_caller_admitted(name, self.status_port) else SILENT

    def is_caller_admitted(self, name, port):
        caller = ipaddress.ip_address(self.caller)
        rules = self.azure.get_firewall_rules(name).values()
        for rule in sorted(rules, key=lambda rule: rule["priority"]):
            ports = rule.get("destinationPortRanges") or [rule["destinationPortRange"]]
            sources = rule.get("sourceAddressPrefixes") or [rule["sourceAddressPrefix"]]
            ranges = [ipaddress.ip_network(source) for source in sources if source[0].isdigit()]
            if str(port) in ports and ("*" in sources or any(caller in one for one in ranges)):
                return rule["access"] == "Allow"
        return False

    def call_from(self, address):
        """Make all further requests come from an address, and apply the firewall to the service."""
        self.caller = address
        self.azure.own_address = address.encode()
        self.service_sockets.close()
        endpoints = json.loads((self.ann.state / "endpoints.json").read_text())
        balancer = (urlsplit(endpoints["load_balancer"]).hostname, self.service_port)
        assert balancer[0].startswith("127.")
        is_admitted = self.is_caller_admitted("node1", self.service_port)
        server = socket.create_server(balancer, backlog=128 if is_admitted else 0)
        self.service_sockets.enter_context(server)
        if not is_admitted:  # Linux drops connection requests while the backlog is full.
            self.service_sockets.enter_context(socket.create_connection(balancer))

    def read_firewalls(self):
        return copy.deepcopy([self.azure.get_firewall_rules(name) for name in NODES])

    def run_az(self, run_other_command, azure, words):
        """Create or delete a firewall rule, if the role allows that."""
        if words[:3] != ["network", "nsg", "rule"]:
            return run_other_command(azure, words)
        verb = words[3]
        parser = argparse.ArgumentParser(allow_abbrev=False)
        for option in f"resource-group nsg-name name {RULE_OPTIONS[verb]}".split():
            parser.add_argument(f"--{option}", required=True)
        given = parser.parse_args(words[4:])
        group = azure.get_resource("networkSecurityGroups", given.nsg_name)
        assert f"/resourceGroups/{given.resource_group}/" in group["id"]
        for action in RULE_ACTIONS[verb]:
            if not azure.is_allowed(f"Microsoft.Network/{action}", group["id"]):
                return 1, "", f"ERROR: (AuthorizationFailed) {action}\n"
        rules = [
            rule for rule in group["properties"]["securityRules"] if rule["name"] != given.name
        ]
        if verb == "create":
            properties = {
                "priority": int(given.priority),
                "direction": given.direction,
                "access": given.access,
                "protocol": given.protocol,
                "sourceAddressPrefix": given.source_address_prefixes,
                "sourcePortRange": "*",
                "destinationAddressPrefix": "*",
                "destinationPortRange": given.destination_port_ranges,
            }
            rules.append({"name": given.name, "properties": properties})
        check_firewall(group["id"], {"properties": {"securityRules": rules}}, azure.resources)
        group["properties"]["securityRules"] = rules
        return 0, "", ""

    # ------------------------------------------------------------ the runners

    def commit_build(self, text):
        """Make a build the newest commit of the branch, and return that commit."""
        (self.ann.project / "app").write_text(text)
        self.newest_commit = Commit(hashlib.sha256(text.encode()).hexdigest()[:40], text)
        return self.newest_commit

    def serve_branch(self, request):
        """Answer as GitHub does for a private repository, which it hides from strangers."""
        if request.headers.get("Authorization") != f"Bearer {GITHUB_TOKEN}":
            return NOT_FOUND
        target = {"type": "commit", "sha": self.newest_commit.sha}
        return Page(json.dumps({"ref": "refs/heads/main", "object": target}))

    def run_workflow(
        self, steps=STEPS, *, commit=None, attempt=1, while_publishing=None, **variables
    ):
        """Run the steps on a new runner, and assert that they leave the firewalls as they were.

        `while_publishing` is called with the process of the step "Publish".
        """
        commit = commit or self.newest_commit
        number = next(self.numbers)
        runner = self.network.add_computer(f"runner{number}", self.environment)
        home = runner.project.parent
        shutil.rmtree(home / ".ssh")
        (home / "temp").mkdir()
        shutil.copytree(
            self.ann.project,
            runner.project / "service",
            ignore=shutil.ignore_patterns(*SECRET_FILES),
            copy_function=shutil.copyfile,  # A checkout gives each file a new time.
        )
        (runner.project / "service/app").write_text(commit.build)
        runner.environment |= WORKFLOW["env"] | {
            "GITHUB_API_URL": self.github.url,
            "GITHUB_REF_NAME": "main",
            "GITHUB_REPOSITORY": REPOSITORY,
            "GITHUB_RUN_ATTEMPT": str(attempt),
            "GITHUB_SHA": commit.sha,
            "ADDRESS_URL": f"{self.azure.url}/my-address",
            "RUNNER_TEMP": str(home / "temp"),
            "FORK_SERVER": start_fork_server(
                runner.environment["PYTHONPATH"], with_azure=True
            ).address,
            **variables,
        }
        firewalls = self.read_firewalls()
        self.call_from(f"198.51.100.{number}")
        self.azure.allowed = ROLE_ACTIONS
        self.azure.allowed_data_actions = ()
        self.azure.role_at = time.monotonic()  # This assigns Storage Blob Data Contributor.
        run = self.run_steps(runner, steps, while_publishing)
        self.azure.allowed = ("*",)
        self.call_from(OPERATOR_ADDRESS)
        assert self.read_firewalls() == firewalls
        return run

    def run_steps(self, runner, steps, while_publishing):
        codes = {}
        log = ""
        context = {f"secrets.{name}": value for name, value in self.secrets.items()}
        context["github.token"] = GITHUB_TOKEN
        for step in steps:
            # The runner has the command already, because the installation needs the internet.
            is_shell_step = "run" in step and step["name"] != "Install active-passive"
            if not is_shell_step or not should_run(step, codes):
                continue
            secrets = {
                name: context[re.fullmatch(r"\$\{\{ (\S+) }}", value)[1]]
                for name, value in step.get("env", {}).items()
            }
            with subprocess.Popen(
                [*SHELL, step["run"]],
                cwd=runner.project / step.get("working-directory", ""),
                env=runner.environment | secrets,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            ) as process:
                try:
                    if while_publishing and step["name"] == "Publish":
                        while_publishing(process)
                    output = process.communicate(timeout=COMMAND_SECONDS)[0]
                finally:
                    process.kill()
            print(f"== {step['name']}: {process.returncode}\n{output}", flush=True)
            codes[step["name"]] = process.returncode
            log += output
        return Run(codes, log)


def should_run(step, codes):
    """Return whether GitHub runs a step, given the exit codes of the steps that have run."""
    if "if" not in step:
        return not any(codes.values())
    step_id = re.fullmatch(r"always\(\) && steps\.(\w+)\.outcome != 'skipped'", step["if"])[1]
    return any(other.get("id") == step_id and other["name"] in codes for other in STEPS)
