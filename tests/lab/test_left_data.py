"""No move that can wait takes the service away from data that the active node has found.

tests/protocol/test_unlisted_data.py and tests/deploy/test_left_data.py have the quick tests.
"""

import time

import pytest

from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

PROJECT = {
    "cluster.toml": '[service]\nunits = ["shop"]\nlocal_directories = []\n',
    "shop.service": "[Service]\nUser=shop\nExecStart=/bin/sleep infinity\n",
}
PERIOD_SECONDS = 6
REPORT_SECONDS = 180


@with_no_lab
def test_service_stays_with_its_data_until_a_version_lists_the_directory(tmp_path):
    write_tree(tmp_path, PROJECT)
    with ServiceLab(tmp_path, period_seconds=PERIOD_SECONDS).run() as lab:

        def wait_for_warning(code):
            lab.wait_for(code, lambda: code in lab.list_warning_codes("node1"), REPORT_SECONDS)

        run_script(lab, "node1", "install -d -o shop /opt/late; echo note > /opt/late/notes")
        wait_for_warning("data_not_shared")
        for args in (["switchover", "--to=node2"], ["drain", "node1"], ["drill"]):
            assert_names(run_cli(*args, code=2), "/opt/late", "--leave-data")

        assert_names(run_cli("order", "node2", "node1", "node3"), "failback to node2")
        wait_for_warning("move_waits_for_data")
        time.sleep(2 * PERIOD_SECONDS)
        assert lab.get_active_nodes() == {"node1"}

        lab.edit("local_directories = []", 'local_directories = ["/opt/late"]')
        lab.publish()
        lab.wait_for("the failback", lambda: lab.get_active_nodes() == {"node2"}, SLOW_SECONDS)
