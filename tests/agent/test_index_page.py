"""Tests for a node's index page, rendered in a real browser against a fake node."""

import html
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.agent.support.world import wait_until
from tests.support.fake_status import make_raw_status_page
from tests.support.http_server import Page, open_web_servers

# One worker runs all these tests, so that the pages are rendered only once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("pages")]
PAGE = (Path(__file__).parents[2] / "agent" / "templates" / "index.html").read_text()
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "chrome"))), None)
OPTIONS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # Chromium would contact Google.
)

PEERS = {
    "node2": {"sees": True, "seen_by": True, "votes_for": "node1", "public_ip": "198.51.100.2"},
    "node3": {"sees": False, "seen_by": False, "votes_for": None, "silent": "no connection"},
}

FRAMES_PAGE = """<!doctype html>{}<pre></pre><script>
setInterval(() => document.querySelector('pre').textContent = JSON.stringify(
    [...document.querySelectorAll('iframe')].map(f => f.contentDocument.documentElement.outerHTML)
), 100)
</script>"""


def browse(url, directory, until):
    """Return the page's DOM at the time that the option `until` sets."""
    if CHROMIUM is None:
        pytest.skip("no Chromium here: apt-get install chromium")
    command = [CHROMIUM, *OPTIONS, f"--user-data-dir={directory}", until, "--dump-dom", url]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def rendered(tmp_path_factory):
    """Render every case in its own frame. Return the DOM by case, and all requested paths.

    Each case overrides some pages of an active node1.
    """
    cases = KNOWN_ROLES | {case: pages for case, (pages, _) in UNKNOWN_ROLES.items()}
    with open_web_servers() as web:
        site = web.site("127.0.0.1")
        for number, changes in enumerate(cases.values()):
            pages = {
                "": Page(PAGE),
                "status.json": make_raw_status_page("node1", "active", peers=PEERS),
                "probe.html": Page(),
            } | changes
            site.pages |= {f"/{number}/{name}": page for name, page in pages.items()}
        frames = "".join(f'<iframe src="/{number}/"></iframe>' for number in range(len(cases)))
        site.pages["/"] = Page(FRAMES_PAGE.format(frames))
        # Time is real while the frames load. On a slow host a request may time out, and the
        # page retries it within five seconds.
        page = browse(
            f"{site.url}/", tmp_path_factory.mktemp("browser"), "--virtual-time-budget=6500"
        )
        found = json.loads(html.unescape(re.findall("<pre>(.*)</pre>", page, re.DOTALL)[0]))
        return dict(zip(cases, found, strict=True)), {asked.path for asked in site.asked}


def find_text(page, name):
    """Return the text of the element with the ID `name`."""
    found = re.search(rf'id="{name}"[^>]*>([^<]*)<', page)
    assert found, f"no element {name} in the page"
    return found[1]


def find_rows(page, table=1):
    """Return the text of a table's cells, row by row."""
    body = page.split("<tbody>")[table].partition("</tbody>")[0]
    cells = [re.findall(r"<t[hd][^>]*>(.*?)</t[hd]>", row) for row in body.split("<tr>")[1:]]
    return [[re.sub("<[^>]+>", "", cell) for cell in row] for row in cells]


def shows_details(page):
    return 'id="more" aria-label="Details">' in page


def test_index_page_loads_no_external_resources():
    assert not re.search(r"https?:|//[a-z]|@import|\bsrc=|innerHTML|document\.write", PAGE)


MARKUP = "<img src=x onerror=alert(1)>"


def format_failover(number):
    """Return the history lines for the loss of one active node and the promotion of the next."""
    at = f"2026-11-27T02:{number:02}"
    names = ("node1", "node2")
    ended = {"at": f"{at}:07.100Z", "event": "role", "active": "", "reason": f"loss {number}"}
    other = {"at": f"{at}:08.000Z", "event": "check", "active": "", "unfit": MARKUP}
    began = {"at": f"{at}:09.900Z", "event": "role", "active": names[number % 2], "reason": "votes"}
    return "".join(f"{json.dumps(line)}\n" for line in (ended, other, began))


HISTORY = 'active": "node2"}\n7\n' + "".join(
    map(format_failover, range(1, 13))
)  # A range request cuts the first line.

KNOWN_ROLES = {
    "with history": {
        "status.json": make_raw_status_page(
            "node3",
            "passive",
            active="node1",
            peers={"node1": {"sees": True, "public_ip": "198.51.100.1"}},
            release={"held": 13, "effective": 12, "asked": "drain node3", "signed_by": "ann"},
            drained=True,
            prefer="node1",
            role_stays="maintenance until 2026-11-29T00:00:00Z",
            failback=600,
        ),
        "history.jsonl": Page(HISTORY),
        "probe.html": Page("", 404),
    },
    "with history and no active node": {
        "status.json": make_raw_status_page("node3", "passive", active=""),
        "history.jsonl": Page(HISTORY + format_failover(13).partition("\n")[0]),
        "probe.html": Page("", 404),
    },
    "active": {
        "status.json": make_raw_status_page(
            "node1",
            "active",
            peers=PEERS,
            vote={"candidate": "node1", "seconds": 126.1},
            lease_seconds=125.9,
            warnings=[{"message": "the web site is away"}, {"message": "the disk is full"}],
            term=1811793600,
            version="0.2.0",
            generation="3f2a90c1d2e4",
            period_seconds=20,
            look_seconds=2,
            fresh_seconds=48,
        )
    },
    "just booted": {
        "status.json": make_raw_status_page("node1", "passive", holding_seconds=100),
        "probe.html": Page("not found", 404),
    },
    "without its service": {
        "status.json": make_raw_status_page(
            "node1", "active", outage="node1 is active, but its service failed"
        )
    },
    "with a failed unit": {
        "status.json": make_raw_status_page(
            "node1", "active", outage="a unit has failed", codes={"outage": {"code": "unserved"}}
        )
    },
    "behind the load balancer": {"status.json": make_raw_status_page("node2", "active")},
    "markup": {
        "status.json": make_raw_status_page(
            "node1",
            "active",
            reason=MARKUP,
            version=MARKUP,
            zone=7,
            vote=MARKUP,
            peers={
                MARKUP: {"sees": MARKUP, "seen_by": None, "votes_for": MARKUP},
                "node3": None,
            },
        )
    },
    "without scripts": {
        "": Page(
            PAGE,
            headers={"Content-Security-Policy": "script-src 'none'"},
        )
    },
}


@pytest.mark.browser
def test_index_page_shows_role_reason_and_peers(rendered):
    pages, asked = rendered

    page = pages["active"]
    assert find_text(page, "role") == "● Active"
    assert find_text(page, "reason") == "because node1"
    assert find_text(page, "verdict") == "Clients are served by node1."
    assert "the web site is away; the disk is full" in find_text(page, "problems")
    assert page.index('id="problems"') < page.index("<details>") < page.index('id="lease"')
    assert re.fullmatch(r"Updated \d+ s ago \(normally every 2 s\)", find_text(page, "age"))
    assert re.fullmatch(r"promised to node1 for another 1[12]\d s", find_text(page, "vote"))
    assert re.fullmatch(r"expires in 1[12]\d s", find_text(page, "lease"))
    assert find_text(page, "version") == "0.2.0 3f2a90c1d2e4"
    assert find_text(page, "term") == "1811793600"
    assert find_rows(page) == [
        ["node2", "yes", "yes", "node1"],
        ["node3", "no: no connection", "no", "-"],
    ]
    assert shows_details(page)

    page = pages["just booted"]
    assert find_text(page, "role") == "○ Passive"
    assert re.fullmatch(
        r"not voting for another \d+ s, because the node has just booted", find_text(page, "vote")
    )
    assert find_text(page, "lease") == "-"
    assert find_text(page, "version") == "-"

    page = pages["without its service"]
    assert find_text(page, "role") == "● Active"
    assert find_text(page, "reason") == "node1 is active, but its service failed"
    assert find_text(page, "verdict") == "Clients are NOT served."
    assert 'id="now" aria-label="Summary" class="outage"' in page

    assert find_text(pages["with a failed unit"], "verdict") == "Clients might not be served."

    page = pages["behind the load balancer"]  # The page names the node that responds.
    assert "<h1>node2</h1>" in page
    assert find_text(page, "reason") == "because node2"

    page = pages["markup"]  # Markup must be escaped.
    assert "<img" not in page
    assert find_text(page, "reason") == "&lt;img src=x onerror=alert(1)&gt;"
    assert find_rows(page)[1] == ["node3", "-", "-", "-"]

    page = pages["without scripts"]
    assert "<h1>Cluster node</h1>" in page
    assert '<main hidden="">' in page
    assert f"/{[*KNOWN_ROLES].index('without scripts')}/status.json" not in asked


@pytest.mark.browser
def test_index_page_shows_active_node_and_failover_history(rendered):
    page = rendered[0]["with history"]
    port = re.search(r'href="//198.51.100.1(:\d+)/"', page)[1]
    link = f'<a href="//198.51.100.1{port}/">node1</a>'
    assert f'id="active">{link} since 2026-11-27 02:12:09 UTC<' in page
    assert f'<th scope="row">{link}</th>' in page
    assert find_text(page, "release") == (
        "release 12 is in effect; release 13 is downloaded but not in effect yet"
    )
    assert find_text(page, "asked") == (
        "this node is drained; switchover to node1 requested;"
        " failback is disabled (maintenance until 2026-11-29T00:00:00Z); failback after 600 s;"
        " last request: drain node3, signed by ann"
    )
    changes = find_rows(page, 2)
    assert len(changes) == 10
    assert changes[0] == ["11-27 02:12:09", "node2 \u2192 node1", "loss 12"]
    assert changes[9] == ["11-27 02:03:09", "node1 \u2192 node2", "loss 3"]

    page = rendered[0]["with history and no active node"]
    assert find_text(page, "active") == "none since 2026-11-27 02:13:07 UTC"
    assert find_rows(page, 2)[0] == ["11-27 02:13:07", "node1 \u2192 none", "loss 13"]

    assert '<div id="past" hidden="">' in rendered[0]["active"]  # This agent keeps no history.


def respond_once(page):
    """Return a handler that serves `page` once and then fails."""
    answers = iter([page])

    def respond(asked):
        handler = next(answers, None)
        return handler(asked) if handler else Page("", 500)

    return respond


UNKNOWN_ROLES = {
    "failing runs": (
        {
            "status.json": make_raw_status_page(
                "node1", "passive", reason="node1 takes no part: why", fresh_seconds=0.1
            ),
            "probe.html": Page("", 404),
        },
        "node1 takes no part: why",
    ),
    "stale status": (
        {
            "status.json": make_raw_status_page(
                "node1",
                "active",
                age_seconds=7,
                period_seconds=20,
                look_seconds=2,
                fresh_seconds=4.8,
            )
        },
        "The agent has not updated the status for more than 4.8 s."
        " The last reported role was active: because node1",
    ),
    "invalid fresh_seconds": (
        {
            "status.json": make_raw_status_page(
                "node1", "active", age_seconds=40, period_seconds="x", fresh_seconds="long"
            )
        },
        "The agent has not updated the status for more than 29 s."
        " The last reported role was active: because node1",
    ),
    "its probe has expired": (
        {"probe.html": Page("forbidden", 403)},
        "The agent reports that this node is active, but the load balancer probe gets HTTP 403.",
    ),
    "its status is missing": (
        {"status.json": Page("not found", 404)},
        "Could not load status.json from this node (HTTP 404).",
    ),
    "its status is garbage": (
        {"status.json": Page("<html>")},
        "This node returned an invalid status.json.",
    ),
    "its clock was set back": (
        {"status.json": make_raw_status_page("node1", "active", age_seconds=-300)},
        "The status is dated in the future, so the node's clock was set back."
        " The last reported role was active: because node1",
    ),
    "status fails after one response": (
        {"status.json": respond_once(make_raw_status_page("node1", "active", period_seconds=4))},
        "Could not load status.json from this node (HTTP 500).",
    ),
}


@pytest.mark.browser
def test_index_page_shows_unknown_role_for_stale_or_invalid_status(rendered):
    for case, (_, reason) in UNKNOWN_ROLES.items():
        page = rendered[0][case]
        found = find_text(page, "role"), find_text(page, "reason"), shows_details(page)
        assert found == ("? Unknown", reason, False), case
        assert "cannot tell" in find_text(page, "verdict"), case


@pytest.mark.browser
def test_index_page_abandons_and_retries_endless_status_request(tmp_path):
    """This test uses real time, because virtual time stops while a response is pending."""
    with open_web_servers() as web:
        site = web.site("127.0.0.1")
        first = make_raw_status_page("node1", "active", period_seconds=2, age_seconds=0)
        endless = Page("x" * 3000, pause_seconds=0.2)

        def wait_for_retry(_):
            wait_until(lambda: len(site.asked_for("/status.json")) > 2)
            return Page()

        site.pages |= {
            "/": Page(PAGE + '<iframe src="/wait"></iframe>'),
            "/status.json": lambda asked: (
                first(asked) if len(site.asked_for("/status.json")) == 1 else endless
            ),
            "/wait": wait_for_retry,  # The browser exits once this frame has loaded.
        }
        page = browse(f"{site.url}/", tmp_path, "--timeout=200000")
    assert find_text(page, "role") == "? Unknown"
