"""`status` goes by the codes of what nodes say, whatever its words are."""

import json
import re
from dataclasses import replace

import pytest

from deploy.status.compat_0_6 import infer_reason_codes
from tests.deploy import test_operate
from tests.deploy.test_operate import NODES, VERDICTS

cluster = test_operate.cluster
SENTENCES = ("reason", "outage", "unfit", "setup", "updates", "application_due")


def fail_everywhere(cluster):
    for name in NODES:
        cluster.says(name, "passive", unfit="its service failed: a.service", drained=False)


def fail_in_all_ways(cluster):
    cluster.says("node2", "passive", unfit="its health check disk failed (exit code 1)")
    cluster.says("node3", "passive", unfit="its health check disk failed (exit code 1)")
    release = {"held": 1, "effective": 1, "waits_for": [], "proven": False}
    refused = "generation 2: its loader.py fails its self-check (exit code 1)"
    cluster.says(
        "node1",
        "active",
        setup="setup.sh failed (exit code 3)",
        updates="restarts after updates",
        application_due="fix failed logins 3f2a9c01 failed: a.service failed",
        release=release | {"refused": refused},
    )


CASES = {case: change for case, (change, *_) in VERDICTS.items()}
del CASES["the service of a node of 0.4.0 has failed"]
CASES |= {"a service fails everywhere": fail_everywhere, "much else fails": fail_in_all_ways}


def with_other_words(page, words):
    """The same `status.json` with codes, and other words in each sentence."""

    def reworded(asked):
        answer = page(asked)
        said = json.loads(answer.body)
        release = said.get("release", {})
        said["codes"] = infer_reason_codes(said | {"refused": release.get("refused")})
        for holder in (said, release):
            for name in {*SENTENCES, "refused"} & {*holder}:
                holder[name] = words.setdefault(holder[name], f"<{len(words)}>")
        return replace(answer, body=json.dumps(said))

    return reworded


def told(cluster):
    """What `status` says, but for the time that passes between two of them."""
    result = cluster.status(columns=1000)
    return result.exit_code, re.sub(r"\d+ s ago|[\s─]+", " ", result.output)


@pytest.mark.parametrize("case", CASES)
def test_status_says_the_same_of_nodes_that_say_it_in_other_words(case, cluster):
    CASES[case](cluster)
    exit_code, expected = told(cluster)
    words = {}
    for site in cluster.nodes.values():
        if callable(page := site.pages.get("/status.json")):
            site.pages["/status.json"] = with_other_words(page, words)
    found, output = told(cluster)
    assert words or not cluster.nodes["node2"].pages
    for sentence, other in words.items():
        output = output.replace(other, sentence)
    assert (found, output) == (exit_code, expected)


@pytest.mark.parametrize(
    "codes", [7, {"unfit": 7}, {"unfit": {"code": 7}}, {"unfit": {"code": "a", "cause": {}}}]
)
def test_codes_that_no_agent_writes_are_as_none(codes, cluster):
    cluster.says("node2", "passive", unfit="why", codes=codes)
    assert "node2: why\n" in cluster.status().output
