"""Polls the status of every node ten times per second and writes the samples to the history.

Each node is polled independently, so an unresponsive node is recorded as down and does not delay the others. An
unchanged status is written only once per second, which keeps an hour of samples to a few megabytes.

.. code-block:: python

    observer = Observer({"n1": "unix:/...", "n2": "host:port"}, writer, pid=cluster.pid)
    observer.start()
    observer.leader                      # "" if no node claims to be the leader
    await observer.stop()

The suite injects no faults into an external cluster. There, ``infer_faults`` derives the faults from the samples.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path

import grpc
import grpc.aio
import msgspec
from tenure._session.connection import addresses
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from chaos.history import CUT_OFF, DOWN, Fault, Sample, Writer

POLL_S = 0.1
MACHINE_POLL_S = 0.23  # no multiple of POLL_S, which would measure the polls of the nodes
UNCHANGED_S = 1.0
DIGEST_S = 10.0
RECENT_US = 1_000_000
# A node may have no leader for this long during a normal election. Only a longer period counts as a fault.
ELECTION_US = 3_000_000
CALL_TIMEOUT_S = 1.0
DIGEST_TIMEOUT_S = 5.0
ROLES = {
    cluster_pb2.NODE_ROLE_FOLLOWER: "follower",
    cluster_pb2.NODE_ROLE_CANDIDATE: "candidate",
    cluster_pb2.NODE_ROLE_LEADER: "leader",
}
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Observer:
    """Writes status samples to the history, and keeps the latest sample of each node."""

    def __init__(
        self,
        nodes: Mapping[str, str],
        writer: Writer,
        *,
        pid: Callable[[str], int] = lambda node: 0,
        credentials: grpc.ChannelCredentials | None = None,
    ) -> None:
        """Configure the observer.

        * ``nodes`` maps each node to its address.
        * ``pid`` returns a node's local process id. If it returns 0, the samples omit memory, open files and CPU time.
        * ``credentials`` are for nodes that require TLS.
        """
        self.latest: dict[str, Sample] = {}
        self._nodes = dict(nodes)
        self._writer = writer
        self._pid = pid
        self._credentials = credentials
        self._tasks: list[asyncio.Task[None]] = []
        self._over = False
        self.cpu_loads: list[float] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._watch(node)) for node in self._nodes]
        self._tasks.append(asyncio.create_task(self._watch_machine()))

    async def _watch_machine(self) -> None:
        while not self._over:
            self.cpu_loads.append(_read_cpu_load())
            await asyncio.sleep(MACHINE_POLL_S)

    async def stop(self) -> None:
        """Take a final sample and digest of each node, then stop. In an idle cluster, these digests must be equal."""
        self._over = True
        await asyncio.gather(*self._tasks)

    @property
    def leader(self) -> str:
        """The node that recently claimed to be the leader, or "" if there is none.

        The highest term wins, because a deposed leader may not know yet that it was replaced.
        """
        since_us = self._writer.now_us() - RECENT_US
        found = [(node, each) for node, each in self.latest.items() if each.up and each.at_us > since_us]
        leaders = [(each.term, node) for node, each in found if each.role == "leader"]
        return max(leaders)[1] if leaders else ""

    async def _watch(self, node: str) -> None:
        address = addresses.parse_addresses(self._nodes[node])[0]
        now_s = asyncio.get_running_loop().time
        written = None
        written_s = 0.0
        digest_s = now_s()
        async with addresses.open_channel(address, self._credentials) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            over = False
            while not over:
                over = self._over
                began_s = now_s()
                sample = self.latest[node] = await self._sample(node, stub)
                if _key_fields(sample) != written or began_s - written_s >= UNCHANGED_S:
                    written = _key_fields(sample)
                    written_s = began_s
                    self._writer.write(self._with_process(sample))
                if sample.up and (over or began_s - digest_s >= DIGEST_S):
                    digest_s = began_s
                    await self._record_digest(sample, stub)
                await asyncio.sleep(0 if over else max(POLL_S / 2, began_s + POLL_S - now_s()))

    async def _sample(self, node: str, stub: cluster_pb2_grpc.ClusterServiceAsyncStub) -> Sample:
        at_us = self._writer.now_us()
        try:
            status = await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return Sample(at_us=at_us, node=node, up=False)
        return Sample(
            at_us=self._writer.now_us(),
            node=node,
            up=True,
            role=ROLES.get(status.role, ""),
            term=status.term,
            leader=status.leader_id,
            ready=status.ready,
            voter=status.voter,
            applied=status.applied_index,
            sessions=status.sessions,
            leases=status.leases,
            waiters=status.waiters,
        )

    async def _record_digest(self, sample: Sample, stub: cluster_pb2_grpc.ClusterServiceAsyncStub) -> None:
        """Fetch the node's state digest, and record it with the log index at which it was computed."""
        try:
            answer = await stub.GetDigest(cluster_pb2.GetDigestRequest(), timeout=DIGEST_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return
        now_us = self._writer.now_us()
        index = answer.read.applied_index
        self._writer.write(msgspec.structs.replace(sample, at_us=now_us, applied=index, digest=answer.digest))

    def _with_process(self, sample: Sample) -> Sample:
        pid = self._pid(sample.node)
        if not pid:
            return sample
        folder = Path(f"/proc/{pid}")
        try:
            pages = int((folder / "statm").read_text().split()[1])
            times = (folder / "stat").read_text().rpartition(")")[2].split()
            open_files = len(os.listdir(folder / "fd"))
        except OSError:  # the process has just exited
            return sample
        cpu_ms = (int(times[11]) + int(times[12])) * 1000 // TICKS_PER_S
        return msgspec.structs.replace(sample, memory_bytes=pages * PAGE_BYTES, open_files=open_files, cpu_ms=cpu_ms)


def _read_cpu_load() -> float:
    """Count the other threads that use a CPU or wait for one. The load average is a fallback, because it lags."""
    try:
        return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1
    except OSError:
        return os.getloadavg()[0]


def infer_faults(samples: Sequence[Sample]) -> Iterator[Fault]:
    """Yield a fault for each period in which a node was down, or was not ready for longer than an election takes."""
    number = 0
    for node in sorted({each.node for each in samples}):
        of_node = [each for each in samples if each.node == node]
        periods = [list(period) for _, period in groupby(of_node, lambda each: each.ready)]
        for index, period in enumerate(periods):
            began_us = period[0].at_us
            after = periods[index + 1 :]
            down = any(not each.up for each in period)
            if period[0].ready or not (down or period[-1].at_us - began_us > ELECTION_US):
                continue
            number += 1
            recovered_us = after[0][0].at_us if after else None
            was_leader = index > 0 and periods[index - 1][-1].role == "leader"
            yield Fault(
                number=number,
                kind=DOWN if down else CUT_OFF,
                target=node,
                from_us=began_us,
                until_us=recovered_us,
                about=f"{node} did not respond" if down else f"{node} responded, but had no majority",
                hit_leader=was_leader,
            )


def _key_fields(sample: Sample) -> tuple[object, ...]:
    """Return the important fields of a sample. If one of them changes, the sample is written immediately."""
    return sample.up, sample.role, sample.term, sample.leader, sample.ready
