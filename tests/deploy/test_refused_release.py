"""A removed key stays removed, even if the web site goes back to a time before the removal."""

import re
import shutil
from types import SimpleNamespace

import pytest

from tests.support.routes import CLUSTER, make_nodes, open_network

pytestmark = [pytest.mark.slow, pytest.mark.time_limit(None)]

ADDRESSES = {f"node{number}": f"127.40.0.{number}" for number in (1, 2, 3)}
RECOVER = "active-passive recover 127.40.0.1 --load-balancer 127.40.0.80"


@pytest.fixture
def team(tmp_path):
    """Yield a cluster whose site is back in its state before Carol removed Bob. Ann was away."""
    with open_network(tmp_path / "network") as network:
        site = network.served.path
        ann, bob, carol = map(network.add_computer, ("ann", "bob", "carol"))
        ann.init(web_site=network.web_site, **network.settings)
        ann.write_nodes(make_nodes(ADDRESSES))
        user_data = {
            name: ann.type(f"active-passive user-data {name} 2>/dev/null") for name in ADDRESSES
        }
        ann.type(f"active-passive publish --to {site}")
        for name, address in ADDRESSES.items():
            network.boot(name, address, user_data[name])
        ann.type(RECOVER)
        for other in (bob, carol):
            ann.change(f"active-passive keys add {other.key}.pub")
        for other in (bob, carol):
            shutil.copytree(ann.project, other.project, dirs_exist_ok=True)
            other.type(f"{RECOVER} && active-passive publish --to {site}")
        shutil.copytree(site, tmp_path / "backup")
        carol.change("active-passive keys remove bob@laptop")
        with network.lock:
            shutil.rmtree(site)
            shutil.copytree(tmp_path / "backup", site)
        yield SimpleNamespace(network=network, ann=ann, bob=bob, carol=carol)


@pytest.mark.rotating
@pytest.mark.parametrize("release_count", [0, 1, 2], ids=["older", "same number", "untrusted"])
def test_nothing_is_signed_on_top_of_a_refused_release(team, release_count):
    network, ann, bob = team.network, team.ann, team.bob
    (bob.state / "endpoints.json").unlink()  # Bob's command does not ask the nodes.
    for seconds in range(11, 11 + release_count):
        bob.set(stop_seconds=seconds)
        bob.type(f"active-passive publish --to {network.served.path}")
    held = network.read_release()

    ann.change("active-passive keys replace", code=2)
    network.assert_only_key(ann.read_cluster_key())
    refusal = ann.change("active-passive drain node3", code=2)
    assert network.read_release() == held

    ann.type(re.search("`(active-passive recover .*?)`", refusal)[1])
    ann.change("active-passive drain node3")
    team.carol.change("active-passive drain node2")
    release = network.read_release()
    assert (release.cluster, release.drained) == (CLUSTER, ["node2", "node3"])
    assert "bob@laptop" not in release.allowed_signers
    assert release.settings == held.settings


@pytest.mark.long  # The test above covers the replacement of the refused release.
def test_new_key_is_installed_on_top_of_the_release_of_the_nodes(team):
    network = team.network
    network.read_release()
    team.ann.type("ssh-keygen -q -t ed25519 -N '' -C ann@new -f new")
    team.ann.type(f"{RECOVER} --install-key --key new")
    signers = network.read_release().allowed_signers
    assert "ann@new" in signers
    assert "bob@laptop" not in signers
