"""Results beyond the size limit: the runs that fail at once, and those that can still succeed."""

import asyncio
import re
from contextlib import suppress

import pytest
import tenure
from tenure import testing
from tenure.v1 import job_pb2

from tests.client.budget_helpers import set_budget
from tests.client.durable.support import OPTIONS, approve_all, fail_first, serving, triggered
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

SIZE = 1_000_000


def assert_explains(text, name):
    assert name in text
    assert re.search(r"1,000,\d{3} bytes", text)  # with the digests of any inputs
    assert "steps-and-effects.md#large-results" in text


@pytest.fixture
def render(mail):
    """A function whose nth result consists of the nth letter of ``render.versions``, or else of the last."""

    def render(item=7):
        mail.send("render")
        return render.versions[: mail.received.count("render")][-1] * SIZE

    render.versions = "a"
    return render


@pytest.mark.parametrize("then", ["failure", "deferral", "approval"])
@pytest.mark.parametrize("key", [None, "item"])
async def test_replay_without_effects_result_is_final(start, style, mail, render, then, key):
    large = style.effect(render, key=key)
    send = style.effect(mail.send, approval=True)

    async def handler(run):
        await large()
        if then == "approval":
            await send("ann")
        raise tenure.NotNow(after=0.01) if then == "deferral" else ValueError()

    async with start(handler) as job:
        failed = await job.reaches("FAILED")
    assert (failed.attempt, failed.reason, mail.received) == (2, "not retryable", ["render"])
    assert_explains(failed.error, "render")


@pytest.mark.gate
async def test_double_gives_up_on_a_nested_effect(style, render):
    large = style.effect(render)

    @style.step
    async def outer():
        await large()
        raise ValueError

    async def handler(run):
        await outer()

    if style.handler(handler) is handler:
        ended = await testing.run(handler, attempts=5)
    else:
        ended = await asyncio.to_thread(testing.run, style.handler(handler), attempts=5)
    assert (ended.state, ended.attempts) == ("failed", 2)


@pytest.mark.parametrize("way", ["catch", "retry", "other error", "step", "checkpoint", "effect"])
async def test_handler_that_can_recover_is_retried(start, style, mail, render, way):
    large = style.effect(render)
    download = style.step(mail.send, name="download")
    drop = style.effect(mail.send, name="drop")
    mail.faults["copy"] = [429]

    async def handler(run):
        if run.last_checkpoint or "drop" in mail.received:
            return
        try:
            await large()
        except tenure.ResultNotKept as error:
            if way == "catch" or run.attempt == 3:
                return
            if way == "retry":
                raise tenure.Retry from error
            if way == "other error":
                raise OSError from error
            if way == "step":
                with suppress(OSError):
                    await download("copy")
            if way == "checkpoint":
                await style.done(run.checkpoint("skip it"))
            if way == "effect":
                await drop("drop")
            raise
        fail_first(run)

    async with start(handler) as job:
        if way == "effect":  # The handler returns without the large effect.
            await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert mail.received.count("render") == 1


@pytest.mark.parametrize("in_doubt", ["raise", "repeat", lambda to: None], ids=["raise", "repeat", "lookup"])
@pytest.mark.parametrize("happened", [False, True])
async def test_failure_hides_no_doubt(start, style, mail, render, in_doubt, happened):
    large = style.effect(render)
    send = style.effect(mail.send, in_doubt=in_doubt)
    mail.faults["ann"] = ["reset"]

    async def handler(run):
        await large()
        with suppress(OSError):
            await send("ann")
        raise tenure.NotNow(after=0.01)

    async with start(handler) as job:
        assert "send" in (await job.settle(happened=happened)).name
        assert_explains((await job.reaches("FAILED")).error, "render")
    assert mail.received == ["render", "ann"]


async def test_full_store_keeps_the_result_of_a_begun_effect(style):
    fitting = style.effect(lambda: "x" * 200_000, name="fitting")

    async def handler(run):
        await fitting()
        fail_first(run)

    with testing.sidecar(limits_record_bytes_max=100_000) as sidecar:
        async with triggered(sidecar.address, style.handler(handler)) as job:
            assert (await job.reaches("SUCCEEDED")).attempt == 2


def send_first_letter(style, mail, render, **options):
    large = style.step(render)
    send = style.effect(lambda to, text: mail.send(text), name="send", **options)

    async def handler(run):
        await send("ann", (await large())[0])
        fail_first(run)

    return handler


@pytest.mark.parametrize("versions", ["a", "ab", "abc"])
async def test_step_that_settles_is_approved(start, style, mail, render, versions):
    render.versions = versions
    async with start(send_first_letter(style, mail, render, approval=True)) as job:
        await approve_all(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["render"] * (len(versions) + 2) + [versions[-1]]


async def test_step_that_keeps_changing_is_named(start, style, mail, render):
    render.versions = "abcd"
    async with start(send_first_letter(style, mail, render, approval=True)) as job:
        assert_explains((await job.reaches("FAILED")).error, "render")
    assert mail.received == ["render"] * 4


@pytest.mark.parametrize("key", [None, "to"])
async def test_hold_names_the_changed_step(start, style, mail, render, key):
    render.versions = "ab"
    async with start(send_first_letter(style, mail, render, key=key)) as job:
        assert_explains((await job.doubt()).error, "render")
    assert mail.received == ["render", "a", "render"]


@pytest.mark.parametrize(("is_nested", "expected"), [(False, [700, 1_300]), (True, [700])])
async def test_budget_stop_needs_the_repeated_step(address, style, render, is_nested, expected):
    runs = []
    needs = []

    @style.step
    def paid():
        runs[-1].spend(tokens=600)
        return render()

    @style.step
    async def outer():
        return len(await paid())

    async def handler(run):
        runs.append(run)
        await (outer() if is_nested else paid())
        try:
            if isinstance(run, tenure.SyncRun):
                with run.reserve(tokens=700):
                    return
            async with run.reserve(tokens=700):
                return
        except tenure.OverBudget as error:
            needs.append(int(error.facts["needed_tokens"]))
            raise

    async def is_stopped():
        return len(needs) == stop + 1 and (await job.occurrence()).state != job_pb2.OCCURRENCE_STATE_RUNNING

    name = f"paid-{type(style).__name__}-{is_nested}".lower()
    async with serving(address, name, style.handler(handler)) as job:
        await job.client.apply_job(name, budget=name, estimated_tokens=100, **OPTIONS)
        await job.client.trigger_job(name)
        for stop in range(len(expected)):
            await set_budget(job, name, 1_000 + 600 * stop)  # 1,000 are left, as in a new window
            await eventually(is_stopped, 60)
        assert needs == expected
        if not is_nested:
            assert_explains((await job.occurrence()).error, "paid")
        await set_budget(job, name, 2_500)
        await job.reaches("SUCCEEDED")
