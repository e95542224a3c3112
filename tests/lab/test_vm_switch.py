"""A power cut during a deploy in place leaves a whole version on a real file system.

Containers cannot show this, because they keep unsynced writes.
"""

import pytest

from agent.update.packing import pack_program
from tests.lab.support.guests import boot_guests, find_skip_reason
from tests.support.scsi_target import find_target_daemon

PROGRAM = "python3 /mnt/switch.py"


def run(guest, command):
    result = guest.run(command, seconds=600)
    assert result.code == 0, result.text
    return result.text


def cut_power(guest):
    guest.power_off()
    guest.power_on()
    guest.wait_until_booted()
    run(guest, "mount /dev/sda /mnt")


def cut_power_during_exchange(guest, build):
    run(guest, f"{PROGRAM} order {build}; {PROGRAM} run 150 &")
    guest.read_until(rb"CUT-NOW", 600)
    cut_power(guest)
    assert run(guest, f"{PROGRAM} show").endswith("True")


@pytest.mark.long
@pytest.mark.vm
@pytest.mark.skipif(
    not find_target_daemon() or bool(find_skip_reason()), reason=find_skip_reason() or "needs tgtd"
)
def test_power_cut_during_exchange_or_after_commit_leaves_whole_version(tmp_path):
    with boot_guests(tmp_path, ("node1",)) as (guest,):
        run(guest, "mkfs.ext4 -q /dev/sda && mount /dev/sda /mnt")
        guest.write("/mnt/switch.py", pack_program("tests/lab/support/switch_in_guest.py"))
        run(guest, f"{PROGRAM} order one && {PROGRAM} run && sync")

        cut_power_during_exchange(guest, "two")  # On the active node, the term has then ended.
        run(guest, f"{PROGRAM} undo && {PROGRAM} run")
        cut_power(guest)
        assert run(guest, f"{PROGRAM} show") == "300 one one False"

        cut_power_during_exchange(guest, "three")  # A standby finishes a proven version.
        run(guest, f"{PROGRAM} run")
        assert run(guest, f"{PROGRAM} show") == "300 three three False"

        run(guest, f"{PROGRAM} order four && {PROGRAM} run")
        cut_power(guest)
        assert run(guest, f"{PROGRAM} show") == "300 four four False"
