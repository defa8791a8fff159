"""The TypeScript client does no work in a cluster below feature level 10, and starts once that is upgraded."""

from __future__ import annotations

import asyncio
import hashlib
import os
import secrets
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest
from tenure.v1 import access_pb2, access_pb2_grpc, cluster_pb2

from scripts import releases
from scripts.relays import relay_environment
from sidecar.dev.processes import tie_to_parent
from tests.support import sidecars
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, Cluster, cluster
from tests.upgrade.fleet import Worker

pytestmark = pytest.mark.process

PROGRAM = Path(__file__).with_name("level_watcher.cjs")


@asynccontextmanager
async def watching(address: str, token: str = "") -> AsyncIterator[Worker]:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    process = await asyncio.create_subprocess_exec(
        *tie_to_parent([node, str(PROGRAM), address]),
        env=os.environ | {"TENURE_TOKEN": token},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    watcher = Worker(process)
    try:
        yield watcher
    finally:
        await watcher.kill()


async def assert_rejected(watcher: Worker, nodes: Cluster) -> None:
    await watcher.do("rejected")
    status = await nodes.status("n1")
    assert (status.sessions, status.leases, status.records, status.jobs) == (0, 0, 0, 0)


async def start_at_level_9(nodes: Cluster) -> None:
    release = releases.get("0.10.0")
    await nodes.start("n1", replace(release, environment=release.environment | {"TENURE_FEATURE_LEVEL_MAX": "9"}))

    async def has_its_level() -> bool:
        return (await nodes.status("n1")).feature_level.level == 9

    await eventually(has_its_level, STOP_S)


async def finish_upgrade(nodes: Cluster) -> None:
    await nodes.stop("n1")
    await nodes.start("n1", releases.get("0.10.0"))

    async def is_raised() -> bool:
        request = cluster_pb2.RaiseFeatureLevelRequest(level=10, actor="ann", reason="test")
        async with nodes.asking("n1") as stub:
            with suppress(grpc.aio.AioRpcError):  # The node may not lead yet.
                await stub.RaiseFeatureLevel(request, timeout=STOP_S)
        return (await nodes.status("n1")).feature_level.level == 10

    await eventually(is_raised, STOP_S)


@pytest.mark.parametrize("release", ["0.1.0", "0.3.0", "0.9.0"])
async def test_client_waits_for_upgrade_and_checks_again(release: str, tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", ["n1"]) as nodes, watching(nodes.address("n1")) as watcher:
        await nodes.start("n1", releases.get(release))
        await assert_rejected(watcher, nodes)
        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        await watcher.do("served")

        await nodes.stop("n1")
        shutil.rmtree(nodes.folder.data("n1"))
        await nodes.start("n1", releases.get(release))
        await assert_rejected(watcher, nodes)


async def test_agent_token_waits_for_pinned_level(tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start_at_level_9(nodes)
        token = f"tenure_{secrets.token_urlsafe(32)}"
        request = access_pb2.CreateTokenRequest(
            name="agents",
            tenant="default",
            role=access_pb2.ACCESS_ROLE_AGENT,
            sha256=hashlib.sha256(token.encode()).digest(),
            expires_after_ms=3_600_000,
            actor="ann",
            reason="test",
        )
        async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
            await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request, timeout=STOP_S)
        async with watching(nodes.address("n1"), token) as watcher:
            await assert_rejected(watcher, nodes)
            await finish_upgrade(nodes)
            await watcher.do("served")


async def test_relayed_client_waits_for_pinned_level(tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await start_at_level_9(nodes)
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        async with sidecars.running_relay("r", nodes.folder, environment) as relay, watching(relay.address) as watcher:
            await assert_rejected(watcher, nodes)
            await finish_upgrade(nodes)
            await watcher.do("served")


async def test_released_sidecar_rejects_groups(tmp_path: Path) -> None:
    async with cluster(tmp_path, ["n1"]) as nodes:
        await nodes.start("n1", releases.get("0.10.0"))
        command = ["node", str(PROGRAM.with_name("group_sender.cjs")), nodes.address("n1")]
        await asyncio.to_thread(subprocess.run, command, check=True, timeout=120)
