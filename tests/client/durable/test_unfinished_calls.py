"""An unknown outcome, and a call that a budget has rejected, are neither a failure nor a success."""

import asyncio
import collections
import contextlib
import functools
import threading

import pytest
import tenure
from tenure._api.run import state_of
from tenure._durable.unfinished_calls import UnfinishedCalls

from tests.client.durable.support import Async, run_in_memory

POLICIES = ["raise", "repeat", "lookup"]


def play(style, handler, **given):
    return run_in_memory(style, handler, **{"attempts": 5} | given)


@tenure.resource
class Bank:
    """Recognizes a repeated charge. The first one of each order in ``slow`` arrives, and then times out."""

    def __init__(self, style, policy, slow=(7,)):
        self.received = []
        self._slow = slow
        in_doubt = (lambda order: f"charge {order}" in self.received or None) if policy == "lookup" else policy
        self.charge = style.effect(self._charge, name="charge", key="order", in_doubt=in_doubt)
        self.bill = style.effect(lambda order: self.received.append(f"bill {order}"), name="bill", key="order")

    def _charge(self, order):
        if f"charge {order}" not in self.received:
            self.received.append(f"charge {order}")
            if order in self._slow:
                raise TimeoutError("no response")


async def in_except(bank):
    try:
        await bank.charge(7)
    except OSError:
        await bank.bill("ann")


async def by_flag(bank):
    has_failed = False
    try:
        await bank.charge(7)
    except OSError:
        has_failed = True
    if has_failed:
        await bank.bill("ann")


async def over_providers(bank):
    for provider, order in ((bank.charge, 7), (bank.bill, "ann"), (bank.bill, "ann again")):
        with contextlib.suppress(Exception):
            await provider(order)
            break


async def after_a_known_line(bank):
    for order in (6, 7):
        has_failed = order == 6
        try:
            order == 6 or await bank.charge(order)
        except OSError:
            has_failed = True
        if has_failed:
            await bank.bill(order)


@pytest.mark.parametrize("inside", ["handler", "step", "effect"])
@pytest.mark.parametrize("fallback", [in_except, by_flag, over_providers, after_a_known_line])
@pytest.mark.parametrize("policy", POLICIES)
def test_timeout_never_gives_charge_and_bill(style, policy, fallback, inside):
    bank = Bank(style, policy)

    async def pay():
        await fallback(bank)

    call = pay if inside == "handler" else getattr(style, inside)(pay)

    async def handler(run):
        await call()

    ended = play(style, handler)
    assert [each for each in bank.received if each != "bill 6"] == ["charge 7"]
    assert ended.state == ("held" if policy == "raise" or inside == "effect" else "succeeded")


@pytest.mark.parametrize("wrap", [asyncio.create_task, asyncio.gather, lambda call: asyncio.wait_for(call, 60)])
def test_fallback_after_own_timeout_does_not_start(wrap):
    received = []
    started = asyncio.Event()

    @tenure.effect(key="order", in_doubt=lambda order: "found")
    async def charge(order):
        received.append("charge")
        started.set()
        await asyncio.Future()

    bill = Async().effect(lambda: received.append("bill"), name="bill")

    async def handler(run):
        async def expire(timeout):
            await started.wait()
            timeout.reschedule(0)

        try:
            async with asyncio.timeout(None) as timeout:
                expiring = asyncio.create_task(expire(timeout)) if run.attempt == 1 else None
                await charge(7)
        except TimeoutError:
            await expiring
            await wrap(bill())

    assert (play(Async(), handler).state, received) == ("succeeded", ["charge"])


@pytest.mark.parametrize("how", ["shield", "thread", "cancel", "gather"])
def test_fallback_does_not_start_beside_an_open_effect(how):
    received = []
    started, answered = threading.Event(), threading.Event()

    def call_bank(order):
        received.append("charge")
        started.set()
        assert answered.wait(60)

    charge_in_thread = tenure.effect(call_bank, name="charge", key="order")
    charge = Async().effect(lambda order: asyncio.to_thread(call_bank, order), name="pay", in_doubt=lambda _: "found")
    bill = Async().effect(lambda: received.append("bill"), name="bill")

    async def handler(run):
        task = asyncio.ensure_future(asyncio.to_thread(charge_in_thread, 7) if how == "thread" else charge(7))
        if run.attempt > 1:
            return await task
        await asyncio.to_thread(started.wait, 60)
        try:
            if how == "cancel":
                task.cancel()
                return await bill()
            waiting = asyncio.wait_for(asyncio.shield(task) if how == "shield" else task, 0)
            if how == "gather":
                await asyncio.gather(waiting, return_exceptions=True)
                return await asyncio.gather(bill())
            try:
                return await waiting
            except TimeoutError:
                return await bill()
        finally:
            answered.set()

    assert (play(Async(), handler).state, received) == ("succeeded", ["charge"])


@pytest.mark.parametrize("is_journaled", [False, True])
def test_cancelled_repeat_leaves_the_outcome_unknown(is_journaled):
    bank = Bank(Async(), "repeat")

    def cancel_once_open(task, activity):
        if any(each.has_entry or not is_journaled for each in activity.calls):
            task.cancel()
        else:
            asyncio.get_running_loop().call_soon(cancel_once_open, task, activity)

    async def handler(run):
        if run.attempt != 2:
            return await bank.charge(7)
        task = asyncio.create_task(bank.charge(7))
        asyncio.get_running_loop().call_soon(cancel_once_open, task, state_of(run).activity)
        await asyncio.gather(task, return_exceptions=True)
        return await bank.bill("ann")

    assert (play(Async(), handler).state, bank.received) == ("succeeded", ["charge 7"])


@pytest.mark.parametrize("slow", [(1,), (2,), (3,), (1, 2, 3)], ids=str)
@pytest.mark.parametrize("policy", ["repeat", "lookup"])
def test_batch_that_logs_errors_finishes_every_item(style, policy, slow):
    bank = Bank(style, policy, slow)
    first_attempt = []

    async def handler(run):
        for order in (1, 2, 3):
            with contextlib.suppress(Exception):
                await bank.charge(order)
                await bank.bill(order)
        first_attempt[:] = first_attempt or bank.received

    assert play(style, handler).state == "succeeded"
    assert sorted(bank.received) == [f"{verb} {order}" for verb in ("bill", "charge") for order in (1, 2, 3)]
    assert len(first_attempt) == 6 - len(slow)


@pytest.mark.parametrize("policy", ["repeat", "lookup"])
def test_own_retry_succeeds_in_one_attempt(style, policy):
    bank = Bank(style, policy)

    async def handler(run):
        try:
            await bank.charge(7)
        except TimeoutError:
            await bank.charge(7)
        await bank.bill(7)

    ended = play(style, handler)
    assert (ended.state, ended.attempts, bank.received) == ("succeeded", 1, ["charge 7", "bill 7"])


def test_checkpoint_cannot_skip_an_unknown_outcome(style):
    bank = Bank(style, "repeat")

    async def handler(run):
        with contextlib.suppress(TimeoutError):
            await bank.charge(7)
        await style.done(run.checkpoint({"after": 7}))

    assert play(style, handler, attempts=1).checkpoints == ()


def test_effect_that_swallows_a_timeout_is_held(style):
    bank = Bank(style, "repeat")

    @style.effect
    async def pay():
        with contextlib.suppress(TimeoutError):
            await bank.charge(7)

    async def handler(run):
        await pay()

    assert play(style, handler).state == "held"


def spend(style, run, usd):
    reservation = run.reserve(usd=usd)

    async def in_loop():
        async with reservation:
            pass

    def in_thread():
        with reservation:
            pass

    return in_loop() if type(style) is Async else in_thread()


def test_batch_waits_for_its_budget(style):
    sent = []
    draft = style.step(lambda run, item: spend(style, run, 0.3), name="draft")
    send = style.effect(sent.append, name="send")

    async def handler(run):
        for item in range(6):
            with contextlib.suppress(Exception):
                await draft(run, item)
                await send(item)

    assert (play(style, handler, attempts=1, budget_usd=1).state, sent) == ("not_now", [0, 1, 2])


def test_own_error_from_a_spent_budget_is_no_success(style):
    @style.step
    async def draft(run):
        try:
            await spend(style, run, 5)
        except tenure.OverBudget as error:
            raise RuntimeError("no draft") from error

    async def handler(run):
        with contextlib.suppress(RuntimeError):
            await draft(run)

    assert play(style, handler, attempts=1, budget_usd=1).state == "retrying"


def test_cheaper_model_inside_a_step_succeeds(style):
    ask = style.step(functools.partial(spend, style), name="ask")

    @style.step
    async def draft(run):
        try:
            await ask(run, 5)
        except tenure.OverBudget:
            await ask(run, 0.1)

    async def handler(run):
        await draft(run)

    assert play(style, handler, attempts=1, budget_usd=1).state == "succeeded"


@pytest.mark.slow
def test_large_batch_repeats_only_its_timeouts(monkeypatch):
    items = range(10_000)
    slow = items[::100]
    tries = collections.Counter()

    @tenure.effect(key="order", in_doubt="repeat")
    def charge(order):
        tries[order] += 1
        if order in slow and tries[order] == 1:
            raise TimeoutError

    def handler(run):
        for order in items:
            with contextlib.suppress(TimeoutError):
                charge(order)

    def list_and_count(*args):
        for key in list_replaced(*args):
            checked.append(key)
            yield key

    checked = []
    list_replaced = UnfinishedCalls._list_replaced
    monkeypatch.setattr(UnfinishedCalls, "_list_replaced", list_and_count)
    assert tenure.testing.run(handler, attempts=2).state == "succeeded"
    assert tries == {order: 1 + (order in slow) for order in items}
    # A new effect is not compared with each unfinished call.
    assert len(items) / 2 < len(checked) < 2 * len(items)
