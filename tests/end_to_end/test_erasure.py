"""Once an erasure has returned, no command and no backup of three real nodes shows the customer's content."""

import asyncio

import pytest
import tenure

from tests.end_to_end.operating import DEADLINE_S, PATIENT, command, connect
from tests.support.sidecars import all_ready, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

OPTIONS = {"owner": "a", "runbook_url": "https://a.example", "attempts_max": 1, "pause_after_failures": 1}
ERASED = "secret-of-ann"
KEPT = "secret-of-lee"
READS = ("audit", "dedup ls", "switch ls --all")


@tenure.step
async def draft(text):
    return text


@tenure.effect(approval=True)
async def send(text):
    return text


async def handle(run):
    text, fails = run.json()
    await run.checkpoint(text)
    await send(await draft(text))
    if fails:
        raise ValueError(text)
    return text


async def use(client, job, text):
    """Leave a success, and a failure that pauses the job."""
    await client.apply_job(job, payload=text, description=text, **OPTIONS)
    for fails in (False, True):
        occurrence = await client.trigger_job(job, payload=[text, fails], key=str(fails))
        await eventually(lambda: client.list_approvals(job), DEADLINE_S)
        (request,) = await client.list_approvals(job)
        await client.decide_approval(request, approve=True)
        (outcome,) = await asyncio.gather(client.wait_for_result(occurrence), return_exceptions=True)
        assert text in str(outcome)


async def read_everything(node, backup):
    await command("backup", "save", backup, address=node.address)
    outputs = [await command(*words.split(), "--json", address=node.address) for words in READS]
    return backup.read_bytes().decode("latin-1"), "".join(outputs)


async def test_erased_content_is_in_no_answer_or_backup(tmp_path):
    nodes = list(three(tmp_path, **PATIENT).values())
    try:
        for node in nodes:
            node.start()
        await all_ready(nodes)
        async with connect(nodes[0]) as worker, connect(nodes[1]) as backend:
            worker.job("task:*")(handle)
            working = asyncio.create_task(worker.work())
            await use(backend, "task:ann-lee", KEPT)
            await use(backend, "task:ann", ERASED)
            assert all(ERASED in each for each in await read_everything(nodes[2], tmp_path / "before"))
            await backend.delete_job("task:ann", erase=True)
            for shown in await read_everything(nodes[2], tmp_path / "after"):
                assert (ERASED in shown, KEPT in shown) == (False, True)
            worker.stop_work()
            await working
        assert not any(ERASED in line for node in nodes for line in node.lines())
    finally:
        for node in nodes:
            node.kill()
