"""The values that the files in `recorded/0.8.0` hold.

Every field is set by keyword, to a value that differs from its default and, as far as its type
allows, from the other fields of its record.
"""

from tests.agent import loader

WALL_SECONDS = 1_790_000_000.25
MONOTONIC_SECONDS = 5000.0

TERM = loader.Term(number=41, candidate="node3", epoch="epoch-of-term")

ROLLOUT_STEP = loader.RolloutStep(
    term=31,
    number=32,
    version="shop 0000000a",
    publication=33,
    state="sets up",
    node="node3",
    why="node2 does not answer",
    attempt=34,
    switchover=1_790_000_035,
)

MARKER = loader.Marker(
    sender="node2",
    receiver="node1",
    epoch="epoch-of-sender",
    stamp=7_000_001,
    rank=loader.Rank(tier=4, turn=12, place=1),
    asks=True,
    active=True,
    holding=True,
    vote=loader.Grant(
        candidate="node1",
        epoch="epoch-of-candidate",
        stamp=4_999_002,
        promise_seconds=13.5,
        left_seconds=9.5,
        term=43,
    ),
    released=6_000_003,
    heard={"epoch-of-receiver": 4_999_004},
    build="0123456789ab",
    generation=16,
    proven=False,
    cluster="8f4aaf7227b386a9",
    term=44,
    kept=TERM,
    promise_seconds=14.5,
    alerted=True,
    serving=False,
    outage="its health check fails",
    patched=1_780_000_005,
    updating=True,
    unpatched=True,
    enabled="shop.service backup.timer",
    overdue="orders updates",
    application="shop 0000000b",
    ready="shop 0000000c",
    lacks="setup.sh failed",
    step=ROLLOUT_STEP,
    due={"backup.timer": 1_790_003_600},
)

STATE = loader.State(
    epoch="epoch-of-boot",
    hold_until_seconds=5003.5,
    vote=loader.Vote(
        candidate="node1",
        epoch="epoch-of-vote",
        stamp=4_999_001,
        until_seconds=5011.5,
        promise_seconds=12.5,
        term=45,
    ),
    released=4_000_002,
    grants={"node1": (4_999_003, 13.5), "node2": (4_999_004, 14.5)},
    stamp=4_999_005,
    asks=True,
    role="serving",
    rank=loader.Rank(tier=3, turn=12, place=1),
    term=46,
    kept=TERM,
    boot="id-of-boot",
    wall_offset_seconds=1_789_995_000.25,
    pauses={"4000006": 2.5},
    heard={"node2": {"epoch-of-sender": 7_000_001}},
    began_seconds=4999.5,
    since_seconds=4900.5,
    outage="its service is starting",
    finished=False,
    good_looks=21,
    first="node2",
    behind_looks=22,
    failures=5,
    failed_seconds=4990.5,
    trouble="its service failed",
    turn=23,
    late_starts=2,
    forgiven=15,
)

NODES = {
    f"node{number}": {
        "ip_configuration_name": f"configuration{number}",
        "network_interface_id": f"interface{number}",
        "private_ip": f"198.51.100.{number}",
        "public_ip": f"203.0.113.{number}",
        "virtual_machine_name": f"machine{number}",
    }
    for number in (1, 3, 2)  # The order of preference must survive, although keys are sorted.
}

SIGNERS = 'operator namespaces="azure-active-passive-cluster" ssh-ed25519 AAAA\n'

RELEASE = loader.Release(
    cluster="shop",
    generation=17,
    files={"loader.py": loader.AgentFile(sha256="ab" * 32, size=442_000, unknown={"later": 1})},
    nodes=NODES,
    settings=loader.NodeSettings(
        period_seconds=30,
        look_seconds=3,
        pause_seconds=6,
        peer_address="private",
        scheduled_events=False,
        failback="never",
        patch_window="Sun 02:00",
        start_seconds=90,
        stop_seconds=11,
        health_seconds=7,
        unhealthy_after=4,
        healthy_after=8,
        unhealthy="stop",
        unknown={"later": 2},
    ),
    drained=["node3"],
    prefer=loader.Preferred(node="node1", until=1_790_000_600, unknown={"later": 3}),
    maintenance_until=1_790_000_700,
    allowed_signers=SIGNERS,
    cluster_key="a2V5",
    published="2026-09-21T14:00:00Z",
    patch=1_789_999_000,
    patch_lists=True,
    patch_without="node2",
    notify="aG9vaw==",
    application=loader.Application(
        version="shop 0000000a",
        files="ZmlsZXM=",
        installed=True,
        publication=9,
        unknown={"later": 4},
    ),
    unknown={"later": 5},
)

# A release omits default values, so the defaults are part of the format and are spelled out here.
RELEASE_WITH_DEFAULTS = loader.Release(
    cluster="shop",
    generation=1,
    files={"loader.py": loader.AgentFile(sha256="ab" * 32, size=442_000, unknown={})},
    nodes=NODES,
    settings=loader.NodeSettings(
        period_seconds=20,
        look_seconds=2,
        pause_seconds=5,
        peer_address="public",
        scheduled_events=True,
        failback=300,
        patch_window="",
        start_seconds=None,
        stop_seconds=None,
        health_seconds=None,
        unhealthy_after=None,
        healthy_after=None,
        unhealthy=None,
        unknown={},
    ),
    drained=[],
    prefer=None,
    maintenance_until=None,
    allowed_signers=SIGNERS,
    cluster_key=None,
    published="",
    patch=0,
    patch_lists=False,
    patch_without="",
    notify="",
    application=None,
    unknown={},
)

RELEASE_WITH_APPLICATION_DEFAULTS = RELEASE_WITH_DEFAULTS._replace(
    application=loader.Application(
        version="0000000a", files="ZmlsZXM=", installed=False, publication=0, unknown={}
    )
)

IDENTITY = loader.Identity(
    name="machine1", private_ip="198.51.100.1", public_ip="203.0.113.1", zone="2", disk_lun="7"
)

APPLICATION = loader.VersionHere(
    version="shop 0000000a",
    files=f"{'cd' * 32}  setup.sh\n",
    runs="shop 0000000b",
    why="shop.service failed, or has ended",
    step=ROLLOUT_STEP,
    begun=51,
    unit="shop.service",
    term=52,
    since_seconds=4953.5,
    held_seconds={"node3 does not answer": 54.5},
    serves_seconds=4955.5,
    restarts=56,
    is_warm=True,
)

NEWS = loader.News(
    active="node2",
    since={"outage": 1_789_999_001.5},
    told=["term 44"],
    due={"outage": "Nobody is active."},
    refused={"weak": "The cluster can't bear another failure."},
    refusals=3,
    again=1_790_000_302.5,
    outage_seconds=1_789_999_903.5,
    hook="aG9vaw==",
)

SCHEDULE = loader.Schedule(
    term=44,
    due={"backup.timer": 1_790_003_600},
    missed={"report.timer": (1_789_990_001, 1_790_076_402)},
)

OVERDUE = loader.Failing(
    at=WALL_SECONDS,
    since={"orders": 1_789_000_001.5, "messages": 1_789_000_002.5, "updates": 1_789_000_003.5},
)

PATCH_STATE = loader.Patched(
    since=1_789_999_000, step="restarts", detail="id-of-earlier-boot partly", is_on_trial=True
)

HISTORY_ENTRY = loader.Known(
    node="node1",
    active="node2",
    term=44,
    release=17,
    refused="generation 18: it is not signed",
    unfit="its disk is full",
)

SCHEDULED_EVENT = loader.Event(
    EventId="C7061BAC-AFDC-4513-B24B-AA5F13A16123",
    EventType="Freeze",
    EventStatus="Scheduled",
    Resources=["machine1", "machine2"],
    DurationInSeconds=9,
)

SETTINGS = loader.LoaderConf(
    peer_address="private",
    scheduled_events=False,
    cluster_port=8080,
    start_seconds=90,
    stop_seconds=11,
    wait_for_stop=False,
    health_seconds=7,
    unhealthy_after=4,
    healthy_after=8,
    unhealthy="stop",
    times=loader.timing(30, 3, 6),
    bootstrap_url="https://releases.example/shop",
)
