"""The agents of the examples as programs beside a real sidecar, in ordinary times."""

from __future__ import annotations

import asyncio
import itertools
import json
import sqlite3
import sys
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import tie_to_parent
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

ROOT = Path(__file__).resolve().parents[2]
# Each key by turns: a hang, a refusal that says how long to wait, and one for which the job's own wait is longer.
SCRIPT = "hang, ok; 429:1.5, ok; 429:0.1, 500, ok"
TIMEOUT_MS = 2_000
BACKOFF_MS = 500
# Two clocks and two processes are between a deadline and the end of a request.
EARLY_MS = 100


@pytest.fixture
async def address(tmp_path: Path) -> AsyncIterator[str]:
    sidecar = sidecars.one(tmp_path)
    sidecar.start()
    try:
        await sidecar.ready()
        yield f"unix:{sidecar.socket}"
    finally:
        sidecar.kill()


@asynccontextmanager
async def program(
    module: str, folder: Path, address: str, *arguments: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    with (folder / f"{module}.log").open("wb") as log:
        command = tie_to_parent([sys.executable, "-m", module, *arguments])
        process = await asyncio.create_subprocess_exec(
            *command, cwd=ROOT, env={"TENURE_ADDRESS": address}, stdout=log, stderr=log
        )
        try:
            yield process
        finally:
            if process.returncode is None:
                process.terminate()
            await process.wait()


def agent(folder: Path) -> list[str]:
    files = ["--ledger", str(folder / "ledger.db"), "--history", str(folder / "agent.jsonl")]
    return ["--name", "agent-1", "--inbox", str(ROOT / "examples" / "inbox"), "--step-ms", "5", *files]


async def test_model_hang_is_aborted_and_429_is_waited_out(address: str, tmp_path: Path) -> None:
    """By the model's own account of who asked when."""
    port = free_ports(1)[0]
    log = tmp_path / "requests.jsonl"
    url = f"http://127.0.0.1:{port}/v1/summarize"

    def asked() -> dict[str, list[dict[str, Any]]]:
        """The questions with each key, with their ends."""
        found: defaultdict[str, dict[int, dict[str, Any]]] = defaultdict(dict)
        for line in map(json.loads, log.read_text().split("\n")[:-1] if log.exists() else ()):
            known = found[line["key"]].setdefault(line["number"], line)
            known |= {"until_ms": line["at_ms"], "end": line["event"]} if line["event"] != "asked" else {}
        return {key: list(mine.values()) for key, mine in found.items()}

    def overcome(mine: list[dict[str, Any]]) -> bool:
        return (mine[-1]["behaviour"], mine[-1].get("end")) == ("ok", "answered")

    async with AsyncExitStack() as stack:
        script = ["--port", str(port), "--script", SCRIPT, "--log", str(log)]
        await stack.enter_async_context(program("examples.model_stand_in", tmp_path, address, *script))
        client = await stack.enter_async_context(tenure.connect(address))
        await client.apply_job(
            "summarize", owner="tests", runbook_url="https://example.org/tests", schedule=timedelta(seconds=1),
            overlap_policy="allow", concurrent_max=20, run_timeout=TIMEOUT_MS / 1_000,
            retry_initial=BACKOFF_MS / 1_000, retry_max=5, retry_multiplier_percent=200, attempts_max=9,
        )  # fmt: skip
        await stack.enter_async_context(
            program("chaos.live.model_agent", tmp_path, address, *agent(tmp_path), "--model", url)
        )
        await eventually(lambda: list(map(overcome, asked().values()))[:3] == [True] * 3, 60, "three good ends")
        hung_key = next(iter(asked()))
        (first,) = (each for each in await client.occurrences("summarize") if str(each.due_wall_ms) in hung_key)
        request = job_pb2.GetOccurrenceRequest(tenant="default", job="summarize", due_wall_ms=first.due_wall_ms)
        async with grpc.aio.insecure_channel(address) as channel:
            timeline = (await job_pb2_grpc.JobServiceStub(channel).GetOccurrence(request, timeout=60)).occurrence.steps
    hang, long, short = list(asked().values())[:3]
    assert [each["behaviour"] for each in (*hang, *long, *short)] == ["hang", "ok", "429", "ok", "429", "500", "ok"]
    assert hang[0]["end"] == "abandoned"
    # The timeout counts from the assignment, which a busy machine can separate from the request by any time.
    assigned_ms = max(each.wall_ms for each in timeline if each.what == "assigned" and each.wall_ms <= hang[0]["at_ms"])
    assert hang[0]["until_ms"] - assigned_ms >= TIMEOUT_MS - BACKOFF_MS, "it was cut before its time"
    wanted_ms = [1_500, BACKOFF_MS, 2 * BACKOFF_MS]
    pairs = [*itertools.pairwise(long), *itertools.pairwise(short)]
    waited_ms = [later["at_ms"] - earlier["until_ms"] for earlier, later in pairs]
    assert all(waited >= wanted - EARLY_MS for waited, wanted in zip(waited_ms, wanted_ms, strict=True)), waited_ms


async def test_inbox_is_processed_once_under_lease(address: str, tmp_path: Path) -> None:
    documents = len(list((ROOT / "examples" / "inbox").glob("*.txt")))

    def posted(query: str = "SELECT key FROM postings ORDER BY number") -> list[str]:
        try:
            with closing(sqlite3.connect(f"file:{tmp_path / 'ledger.db'}?mode=ro", uri=True)) as ledger:
                return [key for (key,) in ledger.execute(query)]
        except sqlite3.OperationalError:
            return []

    # The first agent dies inside a document, which the next one must finish without a person.
    stalling = [*agent(tmp_path), "--every-ms", "5", "--step-ms", "600000"]
    async with program("examples.inbox_agent", tmp_path, address, *stalling) as first:
        await eventually(lambda: posted("SELECT key FROM documents"), 60, "a document is started")
        first.kill()
        await first.wait()
    async with program("examples.inbox_agent", tmp_path, address, *agent(tmp_path), "--every-ms", "5"):
        await eventually(lambda: len(posted()) > documents, 60, "a second round")
    assert len(set(posted())) == len(posted())
    assert sorted(posted()[:documents]) == [
        f"inbox/1/{path.name}" for path in sorted((ROOT / "examples" / "inbox").glob("*.txt"))
    ]
