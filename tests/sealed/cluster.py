"""Real voters with the faults of faults.py, and the keys that they have acknowledged."""

import asyncio
import functools
import itertools
import math
import re
import signal
import sys
from contextlib import asynccontextmanager, suppress

import grpc
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from sidecar.dev.processes import base_environment
from tests.support.sidecars import ROOT, all_ready, one, three
from tests.support.stored_keys import CALLERS, WAIT_S, keys_at, metric, names, result_of
from tests.support.waiting import eventually

FAULTS = "from tests.sealed import faults\nfaults.install()\n"
SHRUNK = FAULTS + "faults.shrink()\n"
# A snapshot keeps 50 entries or half a megabyte of this log.
SHORT_LOG = {"snapshot_entries": 100, "snapshot_bytes": 1 << 20}
_RECONNECT = [(f"grpc.{name}_reconnect_backoff_ms", 100) for name in ("initial", "max")]


def fault_file(node, name):
    return node.folder / f"{node.node}.{name}"


def set_fault(node, name, value="on"):
    draft = fault_file(node, "draft")
    draft.write_text(str(value))
    draft.rename(fault_file(node, name))


def end_fault(node, name):
    fault_file(node, name).unlink()


def is_running(node):
    return node.process is not None and node.process.poll() is None


async def killed(node, meanwhile=None):
    """Wait until the node has reached the step in its file ``kill``."""

    async def has_ended():
        if meanwhile and is_running(node):
            with suppress(grpc.aio.AioRpcError):
                await meanwhile()
        return not is_running(node)

    await eventually(has_ended, WAIT_S, f"{node.node} reaches its step", poll_s=0.05)
    assert node.process.returncode == -signal.SIGKILL and not fault_file(node, "kill").exists(), node.lines()[-5:]


async def ask(node, method, **fields):
    """Call a method of the cluster service."""
    async with node.channel() as channel:
        call = getattr(cluster_pb2_grpc.ClusterServiceStub(channel), method)
        return await call(getattr(cluster_pb2, f"{method}Request")(**fields), timeout=WAIT_S)


async def cli(node, *arguments):
    """Return what a command prints, on one line, whatever its exit status."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "sidecar", *arguments, "--address", node.address),
        env=base_environment(),
        cwd=ROOT,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    return " ".join((await process.communicate())[0].decode().split())


async def status_shows(node, words):
    """Wait until ``tenure status`` prints the words, and return its text."""
    text = ""

    async def is_shown():
        nonlocal text
        text = await cli(node, "status")
        return words in text

    with suppress(AssertionError):
        await eventually(is_shown, WAIT_S)
    assert words in text
    return text


async def _expect_result(keys, key, result):
    assert (await keys.begin(key)).record.result == result, key


@asynccontextmanager
async def repeatedly(act, gap_s=0.1):
    """Call a function again and again until the block ends. Its last call can finish."""
    stop = asyncio.Event()

    async def act_once():
        await act()
        return stop.is_set()

    task = asyncio.create_task(eventually(act_once, math.inf, poll_s=gap_s))
    try:
        yield
        stop.set()
        await task
    finally:
        task.cancel()


class Cluster:
    def __init__(self, folder, count=3, prelude=SHRUNK, **settings):
        self.nodes = list(three(folder, **settings).values()) if count == 3 else [one(folder, **settings)]
        self.acknowledged = {}  # the result of each key
        self._batches = itertools.count()
        for node in self.nodes:
            node.use_prelude(prelude)
            node.channel = functools.partial(grpc.aio.insecure_channel, node.address, _RECONNECT)

    async def __aenter__(self):
        return self

    async def __aexit__(self, failure, *_):
        for node in self.nodes:
            node.kill()
            if failure:
                print(f"{node.node} has logged:", *node.lines()[-15:], sep="\n")
        for node in () if failure else self.nodes:
            assert not (used := fault_file(node, "on-loop")).exists(), used.read_text()
            assert [line for line in node.lines() if "Traceback" in line] == []

    async def start(self, *, seals=True):
        """Start the nodes that are down, and wait until all are ready."""
        for node in self.nodes:
            if not is_running(node):
                node.start()
        await all_ready(self.nodes)
        for node in self.nodes if seals else ():
            await eventually(
                lambda node=node: metric(node, 'limit_used_ratio{limit="live_records"}') is not None, WAIT_S
            )

    async def lead(self, node):
        async def leads():
            with suppress(grpc.aio.AioRpcError):
                if (await ask(node, "GetStatus")).leader_id == node.node:
                    return True
                await ask(node, "TransferLeadership", to_node_id=node.node, reason="test")
            return False

        await eventually(leads, WAIT_S, f"{node.node} leads", poll_s=0.1)

    async def store(self, keys, count, size=0, **fields):
        """Store new keys through a session, and return them."""
        batch = names(count, f"batch{next(self._batches)}")
        await keys.store(batch, size, **fields)
        self.acknowledged |= {key: result_of(key, size) for key in batch}
        return batch

    @asynccontextmanager
    async def writing(self, node):
        """Store new keys during the block. The cluster must be available at its end."""
        async with keys_at(node) as keys, repeatedly(lambda: self.store(keys, 2)):
            yield

    @asynccontextmanager
    async def repeating(self, node):
        """Repeat the keys that are stored now, like ``writing``."""
        left = itertools.cycle(list(self.acknowledged.items()))
        async with keys_at(node) as keys, repeatedly(lambda: _expect_result(keys, *next(left))):
            yield

    async def outrun(self, keys, *nodes):
        """Make these nodes drop the log that an absent one needs. They must have SHORT_LOG."""
        await self.store(keys, 30, 20_000)
        await self.store(keys, 1)
        for node in nodes:
            async with keys_at(node):  # The node has then applied those keys.
                await ask(node, "TakeSnapshot")

    async def check(self):
        """Check that each acknowledged key has its result, and that the nodes agree. Writes must have ended."""
        assert self.acknowledged
        for number, node in enumerate(self.nodes):
            async with keys_at(node) as keys:
                assert self.acknowledged.keys() <= {each.key for each in await keys.list(page_size=1_000)}
                # Each node applies each repeat, with the row from its own database.
                share = list(self.acknowledged.items())[number :: len(self.nodes)]
                for start in range(0, len(share), CALLERS):
                    await asyncio.gather(*(_expect_result(keys, *each) for each in share[start : start + CALLERS]))
        await eventually(self._agree, WAIT_S, "the nodes have applied the same entries")

    async def _agree(self):
        answers = await asyncio.gather(*(ask(node, "GetDigest") for node in self.nodes))
        if len({each.read.applied_index for each in answers}) > 1:
            return False
        assert len({each.digest for each in answers}) == 1
        return True

    async def scrubbed(self):
        """Wait until each node has checked a database with all keys so far against the ledger. This needs SHRUNK."""
        for node in self.nodes:
            await eventually(lambda node=node: metric(node, "sealed_unwritten_bytes") == 0, WAIT_S)
            async with keys_at(node):  # A snapshot needs a new entry.
                await ask(node, "TakeSnapshot")
        # A pass that is under way checks an earlier snapshot.
        wanted = {node: metric(node, "sealed_scrubs_total") + 2 for node in self.nodes}
        await eventually(
            lambda: all(metric(node, "sealed_scrubs_total") >= count for node, count in wanted.items()),
            WAIT_S,
            poll_s=0.2,
        )

    def list_damage(self):
        return [entry for node in self.nodes for entry in node.lines() if re.search("corrupt|damaged|differs", entry)]
