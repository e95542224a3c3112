"""A fake Azure whose VMs really boot, as lab nodes, from the custom data that they were sent.

The lab provides the rest of the cloud: network, metadata service, load balancer and web site.
"""

import base64
import math
import shutil
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from deploy.lab import (
    LOAD_BALANCER_IP,
    OPERATOR_IP,
    WEB_SITE_IP,
    cloud_services,
    events,
    lab_disk,
    node,
    rootfs,
)
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.lab_record import Lab, build_lab_plan, save_endpoints, save_lab
from deploy.operations.lab.up_and_down import ensure_network, tear_down_lab
from deploy.util.files import write_atomically
from tests.azure.support.fake_azure.azure import FakeAzure

MIRROR_SECONDS = 0.1


@dataclass
class BootingAzure(FakeAzure):
    """Applies the resource manager's VM operations to lab nodes."""

    lab: Any = None
    own_address: bytes = OPERATOR_IP.encode()
    serves_uploads: bool = True  # whether uploads reach the web site
    cuts_power: bool = True  # whether a request to power off has an effect

    def end_put(self, body, operation):
        super().end_put(body, operation)
        name = body["name"]
        if "publicIPAddresses" in body["type"]:
            addresses = {
                f"{member.name}PublicIp": member.public_ip for member in self.lab.plan.nodes
            }
            body["properties"]["ipAddress"] = addresses.get(name, LOAD_BALANCER_IP)
        if "virtualMachines" in body["type"]:
            machine = self.lab.get_node(name)
            if not node.get_container(machine).is_running:
                sent = base64.b64decode(body["properties"]["osProfile"]["customData"]).decode()
                node.install_container(machine, rootfs.get_cache_path(self.lab.suite), sent)
            node.power_on(machine)

    def endpoints(self, account):
        return super().endpoints(account) | {"web": f"http://{WEB_SITE_IP}/"}

    def power_off(self, request):
        response = super().power_off(request)
        if self.cuts_power:
            node.power_off(self.lab.get_node(request.path.split("/")[-2]))
        return response

    def power_on(self, request):
        response = super().power_on(request)
        node.power_on(self.lab.get_node(request.path.split("/")[-2]))
        return response

    def restart(self, request):
        response = super().restart(request)
        machine = self.lab.get_node(request.path.split("/")[-2])

        def power_cycle():
            node.power_off(machine)
            node.power_on(machine)

        self.run_after_approval(request, machine, "Reboot", power_cycle)
        return response

    def delete(self, request):
        response = super().delete(request)
        if "virtualMachines" in request.path:
            machine = self.lab.get_node(request.path.split("/")[-1])
            self.run_after_approval(request, machine, "Terminate", lambda: node.power_off(machine))
        return response

    def run_after_approval(self, request, machine, kind, action):
        """Announce a scheduled event, and run `action` once the node approves it or time is up.

        The Azure operation stays in progress until then.
        """
        operation = [o for o in self.operations.values() if o.target == request.path][-1]
        operation.done_at = math.inf
        log = node.get_container(machine).root / "var/log/bootstrap/logfile.log"
        deadline = time.monotonic() + events.NOTICE_SECONDS[kind]

        def wait():
            events.announce_event(
                events.EVENTS_FILE, machine.name, kind, events.NOTICE_SECONDS[kind]
            )
            while f"Approved Azure's scheduled {kind} event" not in log.read_text():
                if time.monotonic() > deadline:
                    break
                time.sleep(MIRROR_SECONDS)
            action()
            events.withdraw_events(events.EVENTS_FILE, machine.name)
            operation.done_at = 0

        threading.Thread(target=wait, daemon=True).start()

    def forget(self, own):
        super().forget(own)
        if "/virtualmachines/" in own:
            unmount_and_remove(
                node.get_container(self.lab.get_node(own.rsplit("/", 1)[-1])).directory
            )

    def delete_group(self, request):
        response = super().delete_group(request)
        for member in self.lab.plan.nodes:
            node.power_off(member)
            # The next resource group must get new machines.
            unmount_and_remove(node.get_container(member).directory)
        shutil.rmtree(lab_disk.SHARED_DIR)
        lab_disk.ensure_shared_disk(self.lab)
        return response

    def mirror_uploads(self, stop):
        """Copy uploaded blobs to the lab's web site until `stop` is set."""
        served = {}
        while not stop.wait(MIRROR_SECONDS):
            for account in [*self.accounts.values()]:
                for name, data in [*account.containers.get("$web", {}).items()]:
                    if self.serves_uploads and served.get(name) != data:
                        write_atomically(cloud_services.LAB_SITE_DIR / name, data)
                        served[name] = data


@contextmanager
def open_booting_azure(url, **settings):
    """Yield a `BootingAzure` with a lab network that has no machines yet."""
    plan = build_lab_plan(nodes=3, http_from=(f"{OPERATOR_IP}/32",), disk_gib=4, **settings)
    lab = Lab(plan)
    stop = threading.Event()
    lower = rootfs.get_cache_path(lab.suite)
    azure = BootingAzure(url, lab=lab)
    mirror = threading.Thread(target=azure.mirror_uploads, args=(stop,), daemon=True)
    try:
        save_lab(lab)
        ensure_network(lab)
        lab_disk.ensure_shared_disk(lab)
        cloud_services.LAB_SITE_DIR.mkdir(exist_ok=True)
        cloud_services.start_services(lab.checkout, plan, lower)
        save_endpoints(lab)
        mirror.start()
        yield azure
    finally:
        stop.set()
        tear_down_lab()
