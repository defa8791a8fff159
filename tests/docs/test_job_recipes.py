"""The recipes for debouncing and for a long command, against a real sidecar."""

import asyncio
import os
import sys

import pytest
import tenure

from tests.docs.page import block
from tests.docs.snippet import execute
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TIMEOUT_S = 120
# Each stage notes its start, and then waits until the test lets it finish.
RESEARCH = """
import os, sys, time

stage = sys.argv[-1]
with open("started", "a") as file:
    print(stage, sys.argv[2], file=file)
while not os.path.exists(f"finish-{stage}"):
    time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def address():
    with sidecars.running_sync() as sidecar:
        yield sidecar.address


async def create_budgets(address, *customers):
    async with tenure.connect(address) as client:
        for customer in customers:
            await client.set_budget(f"customer:{customer}", usd="50/month")


async def test_debouncing_merges_edits_and_loses_none(address):
    agent = tenure.Agent("indexer", address, slots=2)
    saved = {"version": 0}
    indexed = []
    may_finish = asyncio.Event()

    async def index_document(document):
        indexed.append((document, saved["version"]))
        await may_finish.wait()

    source = block("guide/jobs.md", "async def on_edit").replace('after="30s"', "after=delay[0]")
    program = await execute(source, tenure=tenure, agent=agent, index_document=index_document, delay=["1h"])

    async def edit(delay):
        saved["version"] += 1
        program.delay[0] = delay
        await program.on_edit("ann", "d7")

    async def count(*states):
        return len(await agent.occurrences("index:d7", state=states))

    async with agent.lifespan():
        await create_budgets(address, "ann")
        for delay in ("1h", "1h", "1h", "1h", "1s"):
            await edit(delay)
        await eventually(lambda: indexed, TIMEOUT_S)
        await edit("1s")
        await eventually(lambda: count("pending", "skipped"), TIMEOUT_S, "the edit during the run comes due")
        may_finish.set()

        async def has_run_twice():
            return await count("succeeded") == 2

        await eventually(has_run_twice, TIMEOUT_S)
    assert indexed == [("d7", 5), ("d7", 6)]


async def test_debounced_edit_overtakes_another_customers_import(address):
    agent = tenure.Agent("indexer", address, slots=1)
    documents = [f"import-{number}" for number in range(120)]  # more than a budget pays for without the estimate
    indexed = []
    may_finish = asyncio.Event()

    async def index_document(document):
        indexed.append(document)
        await may_finish.wait()

    source = block("guide/jobs.md", "async def on_edit").replace('after="30s"', "after=0")
    program = await execute(source, tenure=tenure, agent=agent, index_document=index_document)
    async with agent.lifespan():
        await create_budgets(address, "cy", "bob")
        await asyncio.gather(*(program.on_edit("cy", document) for document in documents))
        await eventually(lambda: indexed, TIMEOUT_S)
        await program.on_edit("bob", "edit")
        await eventually(lambda: agent.occurrences("index:edit"), TIMEOUT_S)
        async with tenure.connect(address) as client:
            assert "behind the turn of budget customer:cy" in (await client.explain("index:edit"))[1]
            (waiting,) = await client.occurrences("index:edit")
            with pytest.raises(tenure.ResultTimeout, match="slot") as timeout:
                await client.wait_for_result(waiting, timeout=0.1)
            assert "cy" not in str(timeout.value)
        may_finish.set()
        await eventually(lambda: len(indexed) > len(documents), TIMEOUT_S)
    assert indexed.index("edit") == 2


async def test_staged_command_outlasts_twelve_deploys(address, tmp_path, monkeypatch):
    """An occurrence without progress would end at its tenth interruption."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    (tmp_path / "research").write_text(f"#!{sys.executable} -IS{RESEARCH}")
    (tmp_path / "research").chmod(0o700)
    started = tmp_path / "started"
    started.touch()
    source = block("guide/programs.md", "async def run_stage")

    async with tenure.connect(address) as client:
        await client.apply_job("research", owner="a", runbook_url="https://wiki.example")
        occurrence = await client.trigger_job("research", key="1")
        for stage in range(13):
            agent = tenure.Agent("researcher", address)
            await execute(source, tenure=tenure, agent=agent, STAGES=range(13))
            async with agent.lifespan(finish_timeout=0):
                await eventually(lambda stage=stage: started.read_text().count("\n") == 2 * stage + 1, TIMEOUT_S)
                (tmp_path / f"finish-{stage}").touch()
                if stage == 12:
                    await client.wait_for_result(occurrence, timeout=TIMEOUT_S)
                else:
                    await eventually(lambda stage=stage: started.read_text().count("\n") == 2 * stage + 2, TIMEOUT_S)
    stages, directories = zip(*map(str.split, started.read_text().splitlines()), strict=True)
    assert list(map(int, stages)) == sorted([*range(13), *range(1, 13)])
    assert len(set(directories)) == 1
