"""Sidecars with default settings and little memory store finished keys on disk, and reject too many others."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import tempfile
from pathlib import Path

import grpc
import pytest
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, dedup_pb2, dedup_pb2_grpc

from sidecar.cli.app import run
from sidecar.core.kernel.levels import LEVEL
from sidecar.server.sizing import MB
from tests.client.sidecar_helpers import MANUAL, working
from tests.end_to_end.test_small_machine import Agent
from tests.support.sidecars import DEFAULT_TIMING, START_S, one, three
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process
CAP_BYTES = 200 * MB


@pytest.fixture
def limit_file():
    """Yield the file with the memory limit of a new cgroup below this process's own."""
    for line in Path("/proc/self/cgroup").read_text().splitlines() if Path("/proc").exists() else ():
        _, controllers, path = line.split(":", 2)
        if controllers not in ("memory", ""):
            continue
        try:
            group = Path(tempfile.mkdtemp(prefix="tenure-", dir=Path("/sys/fs/cgroup", controllers, path.lstrip("/"))))
        except OSError:
            continue
        try:
            if (file := group / ("memory.limit_in_bytes" if controllers else "memory.max")).exists():
                yield file
                return
        finally:
            group.rmdir()
    pytest.skip("needs a writable cgroup with the memory controller")


def get_status(node):
    with grpc.insecure_channel(node.address) as channel:
        return cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus(cluster_pb2.GetStatusRequest(), timeout=START_S)


def start(*nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        wait_until(lambda node=node: node.process.poll() is not None or node.get("readyz")[0] == 200, START_S)
        assert node.process.poll() is None, node.lines()[-5:]
        wait_until(lambda node=node: get_status(node).feature_level.level == LEVEL, START_S)


@contextlib.contextmanager
def connect(node):
    with grpc.insecure_channel(node.address) as channel, contextlib.closing(Agent(channel)) as agent:
        yield agent


def fill(node, error_bytes):
    """Write retryable keys, which stay in memory, until they are rejected. Each key that has begun can also end."""
    keys = set()
    error = os.urandom(error_bytes // 2).hex()

    def fail(begun):
        keys.update(each["key"] for each in begun)
        agent.call("fail_record", [each | {"attempt": 1, "retryable": True, "error": error} for each in begun])

    with connect(node) as agent:
        agent.fill("begin_record", lambda n: {"key": f"order-{n}"}, "RECORDS_FULL", batch=50, then=fail)
    return keys


def list_keys(node, state=dedup_pb2.RECORD_STATE_RETRYABLE):
    keys = set()
    request = dedup_pb2.ListRecordsRequest(tenant="default", page_size=1_000, state=state)
    with grpc.insecure_channel(node.address, [("grpc.max_receive_message_length", -1)]) as channel:
        while True:
            page = dedup_pb2_grpc.DedupServiceStub(channel).ListRecords(request, timeout=START_S)
            keys.update(each.key for each in page.records)
            if not page.next_page_token:
                return keys
            request.page_token = page.next_page_token


def accepts_new_key(node):
    with connect(node) as agent:
        return bool(agent.call("begin_record", [{"key": os.urandom(8).hex()}], "RECORDS_FULL"))


async def accept_job(node):
    async with tenure.connect(node.address, timeout=START_S) as client:
        await client.apply_job("mail", **MANUAL)
        return await client.trigger_job("mail")


async def run_job_with_effect(node, accepted):
    @tenure.step
    async def draft():
        return "x" * 10_000

    @tenure.effect
    async def send(text):
        return len(text)

    async with tenure.connect(node.address, timeout=START_S) as client:

        @client.job("mail")
        async def mail(run):
            return await send(await draft())

        async with working(client):
            return await client.wait_for_result(accepted)


def list_memory_warnings(node):
    return [each for each in get_status(node).warnings if "MB of memory" in each]


@pytest.mark.parametrize("error_bytes", [40, 4_000])
def test_capped_node_rejects_keys_and_restarts(tmp_path, limit_file, error_bytes):
    limit_file.write_text(str(CAP_BYTES))
    node = one(tmp_path, **DEFAULT_TIMING)
    node.use_prelude(f"open({str(limit_file.with_name('cgroup.procs'))!r}, 'wb', 0).write(b'0')")
    try:
        start(node)
        assert not list_memory_warnings(node)
        accepted = asyncio.run(accept_job(node))
        keys = fill(node, error_bytes)
        assert len(keys) > 500_000 // (error_bytes + 1_000)
        for command in (["cluster", "snapshot"], ["backup", "save", str(tmp_path / "full.backup")]):
            assert run([*command, "--address", node.address, "--timeout", "60s"]) == 0

        node.kill()
        start(node)
        assert list_keys(node) == keys
        assert list_memory_warnings(node) and not accepts_new_key(node)
        assert asyncio.run(run_job_with_effect(node, accepted)) == 10_000

        limit_file.write_text(str(2 * CAP_BYTES))
        wait_until(lambda: accepts_new_key(node), START_S)
        assert not list_memory_warnings(node)
    finally:
        node.kill()


def test_results_of_twice_the_memory_survive_restart_and_backup(tmp_path, limit_file):
    limit_file.write_text(str(CAP_BYTES))
    node = one(tmp_path, **DEFAULT_TIMING)
    node.use_prelude(f"open({str(limit_file.with_name('cgroup.procs'))!r}, 'wb', 0).write(b'0')")
    result = os.urandom(800_000)
    keys = [{"key": f"report-{number}"} for number in range(2 * CAP_BYTES // len(result))]
    try:
        start(node)
        with connect(node) as agent:
            for key in keys:
                agent.call("begin_record", [key])
                agent.call("complete_record", [key | {"attempt": 1, "result": result}])
        node.kill()
        start(node)
        assert run(["backup", "save", str(tmp_path / "full.backup"), "--address", node.address]) == 0
        assert (tmp_path / "full.backup").stat().st_size > 2 * CAP_BYTES
        assert len(list_keys(node, dedup_pb2.RECORD_STATE_COMPLETED)) == len(keys)
        assert accepts_new_key(node) and not list_memory_warnings(node)
    finally:
        node.kill()
        shutil.rmtree(tmp_path)


def test_smallest_voter_limits_the_cluster(tmp_path, capsys):
    nodes = three(tmp_path, **DEFAULT_TIMING)
    small = nodes["n3"]
    small.use_prelude(f"from sidecar.duties import vitals; vitals.cgroup_bounds = lambda: [{CAP_BYTES}]")

    def is_safe_memory_shown(node):
        run(["status", "--all", "-o", "wide", "--address", node.address])
        return "MB for each voter is a safe limit" in capsys.readouterr().out

    def lead(node):
        command = ["cluster", "transfer-leader", node.node, "--address", node.address]
        wait_until(lambda: get_status(node).leader_id == node.node or run(command) == 0, START_S)

    try:
        start(*nodes.values())
        lead(nodes["n1"])
        keys = fill(nodes["n1"], 4_000)
        assert len(keys) < CAP_BYTES // (3 * 4_000)
        assert "200 MB of memory of n3" in list_memory_warnings(nodes["n1"])[0]

        lead(nodes["n2"])
        small.kill()
        assert not accepts_new_key(nodes["n2"])

        # A leader that has never heard of the small voter keeps its limits too.
        large = (nodes["n1"], nodes["n2"])
        for node in large:
            node.kill()
        start(*large)
        assert "200 MB of memory of n3" in list_memory_warnings(nodes["n1"])[0]
        assert not any(map(accepts_new_key, large))
        assert not is_safe_memory_shown(nodes["n1"])  # The absent voter may need more.

        small.use_prelude("")
        start(small)
        wait_until(lambda: accepts_new_key(small), START_S)
        assert list_keys(small) == keys
        wait_until(lambda: is_safe_memory_shown(small), START_S)
    finally:
        for node in nodes.values():
            node.kill()
