"""Tests of how `azure up` delivers the application's setup files to the nodes."""

import base64

from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.helpers import list_mutations, run_up
from tests.azure.support.scenarios import write_file

SCRIPT = b"#!/bin/sh\nset -e\ncp app.bin /usr/local/bin/app\n"


def test_small_application_files_are_embedded_in_vm_custom_data(operator):
    binary = bytes(range(256))
    script = write_file(operator, "setup.sh", SCRIPT)
    app = write_file(operator, "app.bin", binary)
    operator.write_settings(setup=[script, app])
    run_up(operator)
    found = operator.azure.get_cloud_init_files("node2")
    first = found["/etc/bootstrap/setup/setup.sh"]
    second = found["/etc/bootstrap/setup/app.bin"]
    assert first["content"].encode() == SCRIPT
    assert first["permissions"] == "0755"
    assert second["encoding"] == "b64"
    assert base64.b64decode(second["content"]) == binary
    served = b"".join(operator.azure.web_files.values())
    assert SCRIPT not in served
    assert binary not in served
    assert operator.run("plan").code == 0


def test_large_application_files_are_uploaded_only_in_encrypted_form(operator):
    setup = {"setup.sh": SCRIPT, "app.bin": bytes(range(256)) * 400}
    operator.write_settings(
        setup=[write_file(operator, name, data) for name, data in setup.items()]
    )
    uploads = Fault(lambda r: "app.bin" in r.path, "refused", times=99, status=400, code="Never")
    operator.azure.faults.append(uploads)
    assert "active-passive: release: Never" in operator.run("up", "--yes").expect_error()
    assert not any("virtualMachines" in r.path for r in list_mutations(operator.azure))
    operator.azure.faults.clear()
    run_up(operator)
    assert "/etc/bootstrap/setup/setup.sh" not in operator.azure.get_cloud_init_files("node1")
    served = b"".join(operator.azure.web_files.values())
    assert [name for name, content in setup.items() if content in served] == []
    assert operator.run("plan").code == 0
