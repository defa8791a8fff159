"""This release and the previous one share clients, command lines and data directories."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tenure.v1 import cluster_pb2

from scripts import releases
from scripts.releases import Release
from sidecar.dev.processes import tie_to_parent
from tests.client.jobs.frozen import assert_lost_run_is_not_started
from tests.upgrade.cluster import NOW, Cluster, cluster, program_environment
from tests.upgrade.fleet import start
from tests.upgrade.test_finish import command

pytestmark = pytest.mark.process

STORY = str(Path(__file__).with_name("story.py"))
STORY_S = 60.0
# What differs from one run to the next: names with chance in them, and numbers that count steps or time.
NAMED = re.compile(
    r"\b((?:job/)?[a-z-]+[/-]\d{13}(?:/\d+|-[0-9a-f]{24})?"  # keys of due times, in both forms
    r"|[a-z]\d+-[0-9a-f]{8,}|[rk]\d+|\d{13}/\d+|[0-9a-f]{32}|[0-9a-f]{16})\b"
)
COUNTED = re.compile(r"(_ms|time|_local|revision|token|sequence|index|term|remaining|digest|epoch|bytes|_id)$")
# Words for people may change.
WORDS = {"text", "explanation", "brief_explanation", "schedule_text", "warnings", "version"}
# What depends on the release of the sidecar, or on the directories, ports and processes of the test.
SETUP = re.compile(
    r"(release|feature_level(\.level)?|way_back|open_access|members\.address|job\.source|\.pid|periods\.process)$"
)
# What goes on while one looks.
PASSING = re.compile(r"(remaining_ms|deadline_ms|staleness_ms|flag_age_ms|applied_index|connected|read\.revision)$")


@pytest.fixture
def old() -> Release:
    return releases.get(releases.LATEST)


@asynccontextmanager
async def telling(release: Release, address: str, *what: str) -> AsyncIterator[Any]:
    """Yield the output of a part of the story. Its process lives until the block ends."""
    process = await asyncio.create_subprocess_exec(
        *tie_to_parent([sys.executable, STORY, *what, address]), env=os.environ | program_environment(release),
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE, limit=1 << 24,
    )  # fmt: skip
    assert process.stdout is not None and process.stderr is not None
    try:
        async with asyncio.timeout(STORY_S):
            said = await process.stdout.readline()
            assert said, (await process.stderr.read()).decode()
        yield json.loads(said)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def story(nodes: Cluster, release: Release) -> dict[str, Any]:
    address = nodes.address("n1")
    async with telling(release, address, "client") as client, telling(release, address, "commands") as commands:
        return {"client": client, "commands": commands}


async def test_clients_and_sidecars_work_across_releases(old: Release, tmp_path: Path) -> None:
    told: list[dict[str, Any]] = []
    for sidecar, program in ((old, old), (NOW, old), (old, NOW)):
        async with cluster(tmp_path / f"c{len(told)}", ["n1"]) as nodes:
            await start(nodes, sidecar)
            told.append(await story(nodes, program))
    before, old_program, new_program = told
    same(before, old_program)
    same(before, new_program)


async def test_data_directory_survives_upgrade_and_downgrade(old: Release, tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, old)
        async with telling(old, nodes.address("n1"), "client"):
            before = await look(nodes, old)
            assert not [what for what, each in before.items() if not each["said"]], before
            for release in (NOW, old, NOW):  # first there is only a log, then a snapshot that the other has written
                await nodes.sidecars["n1"].kill()
                await nodes.start("n1", release)
                same(before, await look(nodes, old), objects=True)
                async with nodes.asking("n1") as stub:
                    await stub.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=STORY_S)


async def look(nodes: Cluster, release: Release) -> Any:
    async with telling(release, nodes.address("n1"), "look") as seen:
        return seen


def same(before: Any, after: Any, *, objects: bool = False) -> None:
    found = differences(before, after, objects=objects)
    assert not found, "\n".join(found)


def differences(old: Any, new: Any, path: str = "", *, objects: bool = False) -> list[str]:
    """List the old output that is missing now. New fields are allowed. ``objects``: of the very same objects, so
    that names and numbers must be equal, too."""
    name = path.rpartition(".")[2]
    if isinstance(old, dict) and isinstance(new, dict):
        missing = [f"{path}.{key} is gone" for key in old if key not in new]
        growing = "duration_ms" if name == "periods" and old.get("open") else None
        both = (key for key in old if key in new and key != growing)
        return missing + [
            each for key in both for each in differences(old[key], new[key], f"{path}.{key}", objects=objects)
        ]
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new) and name not in WORDS:
        pairs = zip(old, new, strict=True)
        return [each for one, other in pairs for each in differences(one, other, path, objects=objects)]
    if PASSING.search(path) or name in WORDS or ((COUNTED.search(name) or SETUP.search(path)) and not objects):
        return (
            []
            if (type(old) is type(new) and bool(old) == bool(new)) or PASSING.search(path)
            else [f"{path}: {old!r}, now {new!r}"]
        )
    if isinstance(old, str) and isinstance(new, str) and not objects:
        old = NAMED.sub("ID", old)
        new = NAMED.sub("ID", new)
    return [] if old == new else [f"{path}: {old!r}, now {new!r}"]


async def test_unfrozen_agent_does_not_start_lost_run_on_old_sidecar(old: Release, tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, old)
        await assert_lost_run_is_not_started(nodes.address("n1"), "idle", "async")


async def test_file_is_previewed_on_old_sidecar(old: Release, tmp_path: Path) -> None:
    file = tmp_path / "jobs.yaml"
    file.write_text('jobs: [{name: a, owner: a, runbook_url: "https://a.example", schedule: "0 3 * * *"}]')
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, old)
        status, text = await command(nodes, "job", "preview", "-f", str(file))
    assert status == 0 and "03:00" in text, text
