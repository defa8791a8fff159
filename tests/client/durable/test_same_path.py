"""A run that has left an earlier attempt's path, or has merged two effects, needs one answer."""

import asyncio
import contextlib

import pytest
import tenure
from tenure._api.run import state_of
from tenure._durable.journal.journal_pages import JournalPages
from tenure._jobs import views

from tests.client.durable.support import asked, fail_first, triggered, wait_for_successes

pytestmark = pytest.mark.process


@pytest.fixture
def effect(style, mail):
    def define(name, key="order", **options):
        def send(order):
            if not mail.post(f"{name}{order}").ok:
                raise tenure.NotDone("rejected")

        return style.effect(send, name=name, key=key, **options)

    return define


async def approve(job, approve=True):
    for request in await asked(job):
        await job.client.decide_approval(request, approve=approve, reason="checked")


async def accept(job, text):
    assert text in (await job.doubt()).error
    await job.accept_new_path()
    await job.reaches("SUCCEEDED")


@pytest.mark.parametrize("scope", ["occurrence", "job"])
@pytest.mark.parametrize("how", ["error", "deferral", "hand-over", "approval"])
async def test_other_branch_is_held_before_it_acts(start, effect, mail, how, scope):
    ship = effect("ship", scope=scope)
    refund = effect("refund", scope=scope)
    close = effect("close", approval=how == "approval")

    async def handler(run):
        await (refund(7) if mail.received else ship(7))
        if run.attempt == 1 and how in ("error", "deferral"):
            raise ValueError if how == "error" else tenure.NotNow(after=0.01)
        state_of(run).stopping.wants_hand_over = run.attempt == 1 and how == "hand-over"
        await close(7)

    async with start(handler) as job:
        if how == "approval":
            await approve(job)
        await job.doubt()
        assert mail.received == ["ship7"]
        await accept(job, "a step, and likewise any condition")
    assert mail.received == ["ship7", "refund7", "close7"]


@pytest.mark.parametrize("is_same_work", [False, True])
async def test_answer_about_one_effect_is_not_asked_again(start, effect, mail, is_same_work):
    ship = effect("ship")
    refund = effect("refund")

    async def handler(run):
        await (refund(7) if mail.received else ship(7))
        if run.attempt < 5:
            raise ValueError("a later failure")

    mail.faults = {"refund7": [429]}
    async with start(handler, attempts_max=10) as job:
        await job.settle(happened=is_same_work)
        await job.reaches("SUCCEEDED")
    assert mail.received == (["ship7"] if is_same_work else ["ship7", "refund7"])


@pytest.mark.parametrize("key", [None, "order"])
async def test_early_return_is_held(start, effect, mail, key):
    charge = effect("charge", key)

    async def handler(run):
        if not mail.received:
            await charge(7)
        fail_first(run)

    async with start(handler) as job:
        await accept(job, "returned without reaching the earlier effect charge")
    assert mail.received == ["charge7"]


async def test_accepted_list_is_held_if_it_shrinks_again(start, effect, mail):
    charge = effect("charge")

    async def handler(run):
        for order in [each for each in (7, 8) if f"charge{each}" not in mail.received]:
            await charge(order)
            raise ValueError("a later failure")

    async with start(handler, attempts_max=10) as job:
        assert "Make the work list a step" in (await job.doubt()).error
        await job.accept_new_path()
        await accept(job, "returned without reaching the earlier effect charge")
    assert mail.received == ["charge7", "charge8"]


@pytest.mark.parametrize(("second", "is_held"), [("abc", False), ("cba", False), ("bc", True)])
async def test_concurrent_list_may_change_only_its_order(address, mail, second, is_held):
    @tenure.effect(key="url")
    async def send(url):
        mail.send(url[-1])

    async def handler(run):
        async def work():
            for each in "a" if run.attempt == 1 else second if run.attempt == 2 else "":
                await send("x" * 1000 + each)  # These keys look alike when they are shortened.

        await asyncio.create_task(work())
        fail_first(run)

    async with triggered(address, handler, (0, 0)) as job:
        await (accept(job, "Make the work list a step") if is_held else job.reaches("SUCCEEDED"))
    assert sorted(mail.received) == ["a", "b", "c"]


async def test_concurrency_does_not_excuse_the_same_value(address, mail):
    @tenure.effect(key="order")
    async def ship(order):
        mail.send("ship")

    @tenure.effect(key=lambda invoice: f"{invoice}")
    async def refund(invoice):
        mail.send("refund")

    async def handler(run):
        await asyncio.gather(refund(7) if mail.received else ship(7))
        fail_first(run)

    async with triggered(address, handler, (0.05, 0.05)) as job:
        assert "refund" in (await job.doubt()).error
    assert mail.received == ["ship"]


@pytest.mark.parametrize("is_approved", [False, True])
async def test_return_needs_the_approved_effect(start, effect, mail, is_approved):
    refund = effect("refund", approval=True)

    async def handler(run):
        if run.attempt == 1:
            await refund(7)

    async with start(handler) as job:
        await approve(job, is_approved)
        await (accept(job, "refund-7, which a person has approved") if is_approved else job.reaches("SUCCEEDED"))
    assert mail.received == []


async def test_accepted_path_excuses_no_later_approval(start, effect):
    refund = effect("refund", approval=True)

    async def handler(run):
        if run.attempt in (1, 3):
            await refund(run.attempt)

    async with start(handler) as job:
        await approve(job)
        await job.accept_new_path()
        await approve(job)
        await accept(job, "refund-3")


@pytest.mark.parametrize("how", ["raised", "in a step", "deferred", "raised later", "full store"])
async def test_return_needs_the_effect_that_ended_an_attempt(start, style, effect, mail, how, monkeypatch):
    mail.faults = {"ship7": [429]}
    ship = effect("ship")
    report = effect("report")

    @style.step
    async def fulfil():
        await ship(7)

    async def reject(_):
        raise tenure.LimitReached("the store is full")

    if how == "full store":
        monkeypatch.setattr(JournalPages, "send", reject)

    async def handler(run):
        try:
            if run.attempt == 1:
                await (fulfil() if how == "in a step" else ship(7))
        except tenure.NotDone as error:
            if how == "deferred":
                raise tenure.NotNow(after=0.01) from error
            raise
        finally:
            if how == "raised later":
                await report(0)
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await accept(job, "which an earlier attempt has left undone")
    assert "ship7" not in mail.received


@pytest.mark.parametrize("is_called_again", [False, True])
@pytest.mark.parametrize("has_fallback", [False, True])
async def test_caught_rejection_succeeds(start, effect, mail, has_fallback, is_called_again):
    mail.faults = {"text7": [404] * 5}
    text = effect("text")
    write = effect("write")

    async def handler(run):
        with contextlib.suppress(tenure.NotDone):
            if run.attempt == 1 or is_called_again:
                await text(7)
        if has_fallback:
            await write(7)
        if run.attempt < 3:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["write7"] * has_fallback


@pytest.mark.parametrize("is_called_again", [False, True])
@pytest.mark.parametrize("how", ["rejected", "approved", "abandoned"])
async def test_another_occurrence_may_take_over(start, effect, mail, how, is_called_again):
    mail.faults = {"pay7": {"rejected": [429], "approved": [], "abandoned": ["reset"]}[how]}
    pay = effect("pay", scope="job", approval=how == "approved", in_doubt="repeat")
    is_broken = how == "approved"
    is_listed = True

    async def handler(run):
        if is_broken and run.attempt > 1:
            raise tenure.Permanent("a bug")
        if is_listed:
            await pay(7)

    async with start(handler, attempts_max=1) as job:
        if how == "approved":
            await approve(job)
        await job.reaches("FAILED")
        (first,) = await job.client.occurrences(job.name)
        is_broken = False
        await job.client.trigger_job(job.name)
        if how == "approved":
            await approve(job)
        await wait_for_successes(job, 1)
        received = list(mail.received)
        is_listed = is_called_again
        await job.client.retry_job(first)
        await wait_for_successes(job, 2)
    assert mail.received == received


async def test_effect_without_job_scope_is_never_taken_over(start, effect, mail):
    refund = effect("refund", approval=True)

    async def handler(run):
        if run.attempt == 1 or not mail.received:
            await refund(7)

    async with start(handler) as job:
        await approve(job)
        await wait_for_successes(job, 1)
        await job.client.trigger_job(job.name)
        await approve(job)
        assert "a person has approved" in (await job.doubt()).error


async def test_accepted_path_excuses_no_effect_of_the_held_attempt(start, effect, mail):
    mail.faults = {"ship7": [429]}
    ship = effect("ship")
    charge = effect("charge", None)

    async def handler(run):
        if run.attempt == 1:
            await ship(7)
        await charge(5 if run.attempt == 2 else 6)

    async with start(handler) as job:
        assert "which an earlier attempt has left undone" in (await job.doubt()).error
        await job.accept_new_path()
        assert "has not reached the earlier effect charge" in (await job.doubt()).error
    assert mail.received == ["charge5"]


async def test_each_merge_needs_its_own_answer(start, effect, mail):
    charge = effect("charge", None)

    async def handler(run):
        for amount in (5, 5, 5, 6, 6):
            with contextlib.suppress(Exception):
                await charge(amount)

    async with start(handler) as job:
        assert "give it key=" in (await job.doubt()).error
        assert mail.received == ["charge5"]
        await job.accept_new_path()
        await accept(job, "was called again")
    assert mail.received == ["charge5", "charge6"]


async def test_accepted_merge_excuses_no_other_path(start, effect, mail):
    ship = effect("ship")
    charge = effect("charge", None)

    async def handler(run):
        if run.attempt < 3:
            await ship(7)
        fail_first(run)
        await charge(5)
        await charge(5)

    async with start(handler) as job:
        await job.accept_new_path()
        await accept(job, "without reaching the earlier effect ship")
    assert mail.received == ["ship7", "charge5"]


async def test_merge_with_a_replayed_step_is_held(start, style, effect, mail):
    charge = effect("charge", None)

    @style.step
    async def deposit():
        await charge(5)

    async def handler(run):
        await deposit()
        fail_first(run)
        await charge(5)

    async with start(handler) as job:
        await accept(job, "was called again")
    assert mail.received == ["charge5"]


async def test_keyed_repeat_and_retry_loop_succeed(start, effect, mail):
    mail.faults = {"charge5": [429, 429]}
    ship = effect("ship")
    charge = effect("charge", None)

    async def handler(run):
        while True:
            with contextlib.suppress(tenure.NotDone):
                await charge(5)
                break
        await ship(7)
        await ship(7)
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["charge5", "ship7"]


@pytest.mark.parametrize("returns_early", [False, True])
@pytest.mark.parametrize("cover", ["step", "effect", "checkpoint"])
async def test_stored_result_hides_no_skipped_effect(start, style, effect, mail, cover, returns_early):
    charge = effect("charge")
    ship = effect("ship")

    async def fulfil():
        if not (mail.received and returns_early):
            await charge(7)
            fail_first(views.current.get())
            await ship(7)

    enclosing = style.step(fulfil) if cover == "step" else style.effect(fulfil, in_doubt="repeat")

    async def handler(run):
        if cover != "checkpoint":
            await enclosing()
        elif run.last_checkpoint != "done":
            await style.done(run.checkpoint(run.attempt))
            await fulfil()
            await style.done(run.checkpoint("done"))
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await (accept(job, "the earlier effect charge") if returns_early else job.reaches("SUCCEEDED"))
    assert mail.received == (["charge7"] if returns_early else ["charge7", "ship7"])


async def test_rejected_fallback_is_not_due_after_recovery(start, effect, mail):
    mail.faults = {"text7": [429], "write7": [429]}
    text = effect("text")
    write = effect("write")

    async def handler(run):
        try:
            await text(7)
        except tenure.NotDone:
            await write(7)
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["text7"]
