"""A person's rejection of a call is no problem, and hides none. The handlers are real."""

import asyncio
import contextlib

import pytest
import tenure

from sidecar.core.jobs.occurrence_rows import ENDED
from tests.cli.cluster.scenes import paste
from tests.cli.cluster.scenes import scene as scene
from tests.cli.cluster.test_warnings import do
from tests.client.sidecar_helpers import working
from tests.services.work import machine
from tests.support.waiting import eventually

pytestmark = pytest.mark.gate


@tenure.effect(approval=True)
async def send(to):
    pass


@tenure.step
async def look_up():
    raise KeyError("id")


async def uncaught():
    await send("ann")


async def in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(send("ann"))


async def wrapped():
    try:
        await send("ann")
    except tenure.ApprovalRejected as error:
        raise tenure.Permanent("declined") from error


async def broken_fallback():
    try:
        await send("ann")
    except tenure.ApprovalRejected:
        raise tenure.Permanent("the ticket was not filed")  # noqa: B904 (the rejection is not its cause)


async def beside_an_error():
    try:
        await send("ann")
    except tenure.ApprovalRejected as error:
        raise ExceptionGroup("both", [error, KeyError("id")]) from None


async def beside_a_failed_step():
    _, rejection = await asyncio.gather(look_up(), send("ann"), return_exceptions=True)
    raise rejection


async def broken():
    raise tenure.Permanent("no route")


@contextlib.asynccontextmanager
async def serving(scene, **options):
    """Yield a function that runs a handler until its occurrence ends, and rejects its requests unless they expire."""
    state = machine(scene.cluster)
    chosen = []
    await scene.define("task", **options)

    async def run(handler, *, payload=None, decide=True):
        chosen.append(handler)
        found = await client.trigger_job("task", payload=payload)

        async def has_ended():
            for each in await client.list_approvals() if decide else ():
                await client.decide_approval(each, approve=False, actor="ann")
            return state.occurrence("default", "task", found.due_wall_ms, found.sequence).state in ENDED

        await eventually(has_ended)

    async with tenure.connect() as client:

        @client.job("task")
        async def handle(_):
            await chosen[-1]()

        async with working(client):
            yield run


@pytest.mark.parametrize("handler", [uncaught, in_a_group, wrapped])
async def test_rejection_is_no_problem_in_any_view(scene, handler):
    async with serving(scene, pause_after_failures=2) as run:
        await run(handler)
        await run(handler, payload="own")
        found = await paste("tenure status --all")
        assert found.status == 0 and found.text.startswith("Nothing needs attention"), found.text
        now = (await paste("tenure status --all --json")).json()
        assert not now.get("attention") and not any(now["teams"][0]["lately"]["failed"])
        assert "FAILED" not in str(now["jobs"])
        for command in ("job ls", "job show task", "job occurrences task --state failed", "explain task"):
            text = await do(command)
            assert "rejected" in text and "tenure job retry" not in text and "attention" not in text, text
        assert "others" not in text and "not retryable" not in text.partition("timeline")[0], text
        assert "no matching occurrences" in await do("job retry '*' --state failed --dry-run")
        assert (await paste("tenure pause '*' --failed-since 1h --dry-run")).status == 1
    assert machine(scene.cluster).job("default", "task").failed == 2, "metrics still count both"


@pytest.mark.parametrize("handler", [broken_fallback, beside_an_error, beside_a_failed_step])
async def test_failure_beside_a_rejection_shows(scene, handler):
    async with serving(scene) as run:
        await run(handler)
        found = await paste("tenure status --all")
        assert found.status == 1 and "1 occurrence of task failed" in found.text
        assert "tenure job retry" in await do("explain task")


async def test_expired_request_shows(scene):
    async with serving(scene, approval={"required": "APPROVAL_REQUIRED_OVER_BUDGET", "within_ms": 1_000}) as run:
        await run(uncaught, decide=False)
        assert "nobody approved it in time" in await do("status")


@pytest.mark.parametrize("payload", [None, "own"])
async def test_rejections_hide_no_earlier_failure(scene, payload):
    async with serving(scene) as run:
        for handler in (broken, uncaught, broken, uncaught):
            await run(handler, payload=payload)
        command = await scene.advice("2 occurrences of task failed (no route)")
        assert "2 would be retried" in await do("job retry task --all --dry-run")
        assert "was not performed" not in (await paste(command)).text
