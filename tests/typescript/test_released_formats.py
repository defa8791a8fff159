"""Today's TypeScript client continues the occurrences that a release has left, and recent releases continue today's."""

from __future__ import annotations

import functools
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from tenure.v1 import job_pb2

from scripts import releases
from tests.upgrade.cluster import NOW, Cluster, cluster
from tests.upgrade.deploys import DEPLOYS, OLD, TODAY
from tests.upgrade.fleet import start
from tests.upgrade.test_replay import SHOPPER, Worker, continue_all, list_occurrences, run_until_idle, trigger_all
from tests.upgrade.test_reused_ids import assert_gets_the_freed_session

pytestmark = pytest.mark.process

CLIENT = releases.ROOT / "clients" / "typescript"
PROGRAM = Path(__file__).with_name("shopper.cjs")
CALLS = Worker(PROGRAM.name, ("keys", "approved"), ["mail-ann", "mail-bob", "pay-amex"], ["mail-cy", "refund-a1"])
RUN_KEYS = Worker(PROGRAM.name, ("run_keys",), ["key-al"], ["key-bo"])

Build = Callable[[str], Path]


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """Return a function that builds a release's client from the git history, with today's dependencies."""

    @functools.cache
    def build_once(release: str) -> Path:
        if release == "today":
            return CLIENT
        directory = tmp_path_factory.mktemp("release")
        tree = f"{releases.RELEASES[release]}:clients/typescript"
        archive, client = directory / "client.zip", directory / "client"
        subprocess.run(["git", "archive", "--output", archive, tree], cwd=releases.ROOT, check=True)
        shutil.unpack_archive(archive, client)
        (client / "node_modules").symlink_to(CLIENT / "node_modules")
        subprocess.run(["npm", "run", "--silent", "build", "--", "--noCheck"], cwd=client, check=True)
        return client

    return build_once


async def work(nodes: Cluster, client: Path, version: str) -> list[str]:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    return await run_until_idle(nodes, [node, str(PROGRAM), str(client), nodes.address("n1"), version], {})


async def list_states(nodes: Cluster) -> set[int]:
    return {row.state for row in await list_occurrences(nodes)}


async def test_unfinished_occurrences_of_the_release_finish(build: Build, tmp_path: Path) -> None:
    released = build("0.5.0")
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, releases.get("0.5.0"))
        await trigger_all(nodes, SHOPPER.jobs)
        assert await work(nodes, released, "first") == SHOPPER.first_half
        await continue_all(nodes)
        await nodes.stop("n1")
        await start(nodes, NOW)
        assert await work(nodes, CLIENT, "second") == SHOPPER.second_half
        assert await list_states(nodes) == {job_pb2.OCCURRENCE_STATE_SUCCEEDED}


@pytest.mark.parametrize("sidecar", [releases.LATEST, "today"])
@pytest.mark.parametrize(("first", "second"), DEPLOYS)
async def test_rolling_deploy_needs_no_hold(
    build: Build, first: str, second: str, sidecar: str, tmp_path: Path
) -> None:
    # Release 0.9.0 compares every byte of an idempotent call's fingerprint, so it rejects the keys of today's client.
    workers = [SHOPPER, CALLS] if (first, second) == (TODAY, OLD) else [SHOPPER, CALLS, RUN_KEYS]
    begins, continues = build(first), build(second)
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, NOW if sidecar == "today" else releases.get(sidecar))
        await trigger_all(nodes, tuple(job for each in workers for job in each.jobs))
        assert await work(nodes, begins, "first") == sorted(line for each in workers for line in each.first_half)
        await continue_all(nodes)
        assert await work(nodes, continues, "second") == sorted(line for each in workers for line in each.second_half)
        assert await list_states(nodes) == {job_pb2.OCCURRENCE_STATE_SUCCEEDED}


async def test_released_client_gets_the_freed_session(build: Build, tmp_path: Path) -> None:
    script = f"""
    const {{ Agent }} = require({str(build(releases.LATEST))!r});
    new Agent("a", {{ address: process.argv[1], timeout: "60s" }}).lease("lock").then(() => console.log("held"));
    """
    await assert_gets_the_freed_session(tmp_path, [shutil.which("node") or "node", "-e", script], is_relayed=False)
