"""Today's TypeScript client continues the journal, loop state and recorded requests that release 0.5.0 has left."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from tenure.v1 import job_pb2

from chaos.sim import releases
from tests.upgrade.cluster import NOW, cluster
from tests.upgrade.fleet import start
from tests.upgrade.test_replay import SHOPPER, continue_all, list_occurrences, run_until_idle, trigger_all

pytestmark = pytest.mark.process

RELEASE = "0.5.0"
CLIENT = releases.ROOT / "clients" / "typescript"
PROGRAM = Path(__file__).with_name("shopper.cjs")


@pytest.fixture
def released_client(tmp_path: Path) -> Path:
    """Build the release's client from the git history, with today's dependencies."""
    tree = f"{releases.RELEASES[RELEASE]}:clients/typescript"
    archive, folder = tmp_path / "client.zip", tmp_path / "client"
    subprocess.run(["git", "archive", "--output", archive, tree], cwd=releases.ROOT, check=True)
    shutil.unpack_archive(archive, folder)
    (folder / "node_modules").symlink_to(CLIENT / "node_modules")
    subprocess.run(["npm", "run", "--silent", "build", "--", "--noCheck"], cwd=folder, check=True)
    return folder


async def test_unfinished_occurrences_of_the_release_finish(released_client: Path, tmp_path: Path) -> None:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    async with cluster(tmp_path / "c", ["n1"]) as nodes:

        async def work(client: Path, version: str) -> list[str]:
            return await run_until_idle(nodes, [node, str(PROGRAM), str(client), nodes.address("n1"), version], {})

        await start(nodes, releases.get(RELEASE))
        await trigger_all(nodes, SHOPPER.jobs)
        assert await work(released_client, "first") == SHOPPER.first_half
        await continue_all(nodes)
        await nodes.stop("n1")
        await start(nodes, NOW)
        assert await work(CLIENT, "second") == SHOPPER.second_half
        assert {row.state for row in await list_occurrences(nodes)} == {job_pb2.OCCURRENCE_STATE_SUCCEEDED}
