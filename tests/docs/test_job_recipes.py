"""The recipes for debouncing and for a long command, against a real sidecar."""

import asyncio
import os
import sys
import time
from types import SimpleNamespace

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


class Editor:
    """One document, and the recipe's program, whose clock only the test moves."""

    def __init__(self, address):
        self.agent = tenure.Agent("indexer", address, slots=2)
        self.now = time.time()
        self.edited_at = 0
        self.version = 0
        self.indexed = []
        self.may_finish = asyncio.Event()

    async def load(self):
        names = {"load_document": self.load_document, "index_document": self.index_document}
        clock = SimpleNamespace(time=lambda: self.now)
        source = block("guide/jobs.md", "async def on_edit")
        self.program = await execute(source, tenure=tenure, agent=self.agent, time=clock, **names)

    async def load_document(self, name):
        assert name == "d7"
        return SimpleNamespace(version=self.version, edited_at=self.edited_at, is_indexed=self.version in self.indexed)

    async def index_document(self, document):
        self.indexed.append(document.version)
        await self.may_finish.wait()

    async def edit(self):
        self.version += 1
        self.edited_at = self.now
        await self.program.on_edit("d7")

    async def unfinished(self):
        return await self.agent.occurrences("index", state=("pending", "running", "retrying"))

    async def pass_time(self, seconds):
        """Move the clock, and end the deferral that has waited for it."""
        await eventually(lambda: self.agent.occurrences("index", state="retrying"), TIMEOUT_S)
        self.now += seconds
        await self.agent.retry_job(*await self.agent.occurrences("index", state="retrying"), wake=True)

    async def finish(self):
        self.may_finish.set()
        for occurrence in await self.unfinished():
            await self.agent.wait_for_result(occurrence)


async def test_debouncing_merges_edits_and_loses_none(address):
    editor = Editor(address)
    await editor.load()
    async with editor.agent.lifespan():
        for _ in range(5):
            await editor.edit()
        await editor.pass_time(31)
        await eventually(lambda: editor.indexed, TIMEOUT_S)
        await editor.edit()
        assert len(await editor.unfinished()) == 2
        editor.may_finish.set()
        await editor.pass_time(31)
        await editor.finish()
    assert editor.indexed == [5, 6]


async def test_debouncing_has_a_maximum_wait(address):
    editor = Editor(address)
    await editor.load()
    async with editor.agent.lifespan():
        await editor.edit()
        editor.edited_at += 3_600  # Edits keep coming.
        await editor.pass_time(300 + TIMEOUT_S)
        await editor.finish()
    assert editor.indexed == [1]


async def test_edit_overtakes_another_customers_import(address):
    agent = tenure.Agent("indexer", address, slots=1)
    documents = [f"import-{number}" for number in range(120)]  # more than a budget pays for without the estimate
    indexed = []
    may_finish = asyncio.Event()

    @agent.job("index:*")
    async def index(run):
        indexed.append(run.job.removeprefix("index:"))
        await may_finish.wait()

    async def on_edit(customer, document):
        cost = {"budget": f"customer:{customer}", "estimated_cost_micros": 1_000}
        await agent.apply_job(f"index:{document}", after=0, owner="search", runbook_url="https://wiki.example", **cost)

    async with agent.lifespan():
        await create_budgets(address, "cy", "bob")
        await asyncio.gather(*(on_edit("cy", document) for document in documents))
        await eventually(lambda: indexed, TIMEOUT_S)
        await on_edit("bob", "edit")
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
