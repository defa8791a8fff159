"""A leader for each of many customers, with real sidecars and replicas, as a file of their terms shows it."""

import json
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import tenure

from scripts import releases
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from tests.ageing.scenario import start_relay
from tests.support.sidecars import DEFAULT_TIMING, ROOT, all_ready, one, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

CONNECTORS = str(Path(__file__).with_name("connectors.py"))
WAIT_S = 120
SETTLE_SOON = "from sidecar.core.coordination import election_balance as b; b.SETTLED_MS = 2_000; b.IDLE_MS = 500"


class Fleet:
    """Starts replicas, and checks each line of their terms: one leader at a time, with its predecessor's cursor."""

    def __init__(self, folder, stack, customers, checkpoint_bytes=1, threads=False):
        self.folder = folder
        self.stack = stack
        self.customers = customers
        self._file = folder / "terms"
        self._file.touch()
        self._lines = stack.enter_context(self._file.open())
        self._plan = {"customers": customers, "checkpoint_bytes": checkpoint_bytes, "threads": threads}
        self.leaders = {}
        self.saved = set()
        self.starts = 0
        self._tokens = Counter()
        self._cursors = Counter()  # the lowest that the next leader may read
        self._read = Counter()
        self._killed = set()

    def start(self, address, environment=None):
        plan = json.dumps(self._plan | {"terms": str(self._file)})
        command = ["env", f"TENURE_ADDRESS={address}", sys.executable, CONNECTORS, plan]
        log = self.stack.enter_context(self.log.open("a"))
        replica = subprocess.Popen(command, cwd=ROOT, env=environment, stderr=log)
        self.stack.callback(replica.wait)
        self.stack.callback(replica.kill)
        return replica

    @property
    def log(self):
        return self.folder / "replicas.log"

    def kill(self, replica):
        replica.kill()
        replica.wait()
        self._killed.add(replica.pid)

    def shares(self):
        for line in self._lines.readlines():
            event, name, *numbers = line.split()
            self._follow(event, name, *map(int, numbers))
        return Counter(pid for name, pid in self.leaders.items() if name in self.saved and pid not in self._killed)

    def _follow(self, event, name, pid, token, cursor):
        if event == "start":
            assert name not in self.leaders or self.leaders[name] in self._killed, f"{name} has two leaders"
            assert token > self._tokens[name] and cursor >= self._cursors[name]
            self.leaders[name] = pid
            self.saved.discard(name)
            self._tokens[name] = token
            self._read[name] = cursor
            self.starts += 1
        elif event == "saved":
            self.saved.add(name)
            self._cursors[name] = self._read[name] + 1
        else:
            self.leaders.pop(name, None)

    async def until_even(self, replicas):
        def is_even():
            shares = [self.shares()[replica.pid] for replica in replicas]
            return sum(shares) == self.customers and max(shares) <= max(1.15 * min(shares), min(shares) + 2)

        await eventually(is_even, WAIT_S, "all customers are led, evenly", poll_s=0.1)

    async def until_standing_by(self, address, standbys):
        async with tenure.connect(address, session=False) as client:

            async def is_complete():
                counts = [lease.waiter_count async for lease in client.list_leases("connector:", page_size=1_000)]
                return counts == [standbys] * self.customers

            await eventually(is_complete, WAIT_S, "every replica stands by", poll_s=0.5)


@asynccontextmanager
async def fleet_of(customers, **plan):
    async with AsyncExitStack() as stack:
        yield Fleet(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tn-"))), stack, customers, **plan)


async def serve(fleet, nodes, prelude=""):
    for node in nodes:
        node.use_prelude(prelude)
        node.start()
        fleet.stack.callback(node.kill)
    await all_ready(nodes)
    return nodes[0]


@pytest.mark.parametrize(
    ("customers", "threads"), [pytest.param(150, False, marks=pytest.mark.gate), (2_000, False), (300, True)]
)
async def test_customers_stay_even_through_a_crash_a_return_and_a_deploy(customers, threads):
    async with fleet_of(customers, threads=threads) as fleet:
        node = await serve(fleet, [one(fleet.folder, **DEFAULT_TIMING)], SETTLE_SOON)
        replicas = [fleet.start(node.address) for _ in range(3)]
        await fleet.until_even(replicas)
        fleet.kill(replicas.pop())
        await fleet.until_even(replicas)
        replicas.append(fleet.start(node.address))
        await fleet.until_even(replicas)
        old = replicas.pop(0)
        old.terminate()
        await fleet.until_even(replicas)
        assert old.wait(WAIT_S) == 0
        assert len(fleet.log.read_text().splitlines()) < 250, "a large family prints only a few of its members"


@pytest.mark.parametrize("checkpoint_bytes", [4_000, 16_384])
async def test_failover_delivers_more_checkpoints_than_a_stream_buffers(checkpoint_bytes):
    async with fleet_of(6_000_000 // checkpoint_bytes, checkpoint_bytes=checkpoint_bytes) as fleet:
        node = await serve(fleet, [one(fleet.folder, **DEFAULT_TIMING)])
        first = fleet.start(node.address)
        await fleet.until_even([first])
        second = fleet.start(node.address)
        await fleet.until_standing_by(node.address, 1)
        fleet.kill(first)
        await fleet.until_even([second])
        assert "SLOW_READER" not in node.get("metrics")[1]


async def test_lost_voter_changes_no_term_behind_relays():
    async with fleet_of(600) as fleet:
        voters = list(three(fleet.folder, grpc_default_role="agent", **DEFAULT_TIMING).values())
        for voter, port in zip(voters, free_ports(3), strict=True):
            voter.settings["grpc_listen"] = f"127.0.0.1:{port}"
        await serve(fleet, voters, "from sidecar.core.coordination import election_balance as b; b.SETTLED_MS = 10**9")
        relay = await start_relay(fleet.folder, ",".join(each.settings["grpc_listen"] for each in voters), fleet.stack)
        first = fleet.start(relay.address)
        await fleet.until_even([first])
        others = [fleet.start(relay.address) for _ in range(2)]
        await fleet.until_standing_by(relay.address, 2)
        for voter in voters:
            voter.kill()
            voter.start()
            await voter.ready()
            await fleet.until_standing_by(relay.address, 2)
        assert (fleet.shares(), fleet.starts) == ({first.pid: 600}, 600)
        first.terminate()
        await fleet.until_even(others)


async def test_twenty_replicas_share_a_family():
    async with fleet_of(400) as fleet:
        node = await serve(fleet, [one(fleet.folder, **DEFAULT_TIMING)], SETTLE_SOON)
        replicas = [fleet.start(node.address) for _ in range(20)]
        await fleet.until_even(replicas)
        fleet.kill(replicas.pop())
        await fleet.until_even(replicas)


async def test_family_beyond_the_limit_of_level_9_is_led_after_the_upgrade():
    old = base_environment() | releases.get("0.10.0").environment
    async with fleet_of(210) as fleet:
        node = one(fleet.folder, **DEFAULT_TIMING, feature_level_max=9)
        node.start(environment=old)
        fleet.stack.callback(node.kill)
        await node.ready()
        replica = fleet.start(node.address, old)
        await eventually(lambda: fleet.shares()[replica.pid] == 200, WAIT_S)
        node.kill()
        node.settings["feature_level_max"] = None
        await serve(fleet, [node])
        await fleet.until_even([replica])
