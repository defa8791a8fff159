"""An interrupted run ends as an undisturbed one would: caught errors, order, identical steps and lost answers."""

import asyncio
import concurrent.futures
import contextlib
import itertools
import threading
import uuid

import pytest
import requests
import tenure
from tenure._api.run import state_of

from tests.client.durable.support import fail_first, retry, triggered

pytestmark = pytest.mark.process

USERS = ("ann", "bob", "eve")
# With this quiet period, a replay that waits for it misses the test's deadline.
NEVER_QUIET = {"quiet_s": (600.0, 600.0), "run_timeout": 3_600}
with_and_without_key = pytest.mark.parametrize("key", [None, "to"])


class Overloaded(Exception):
    def __init__(self, *, model):
        super().__init__(f"{model} is overloaded")
        self.model = model


async def charge_either(charge):
    try:
        await charge("visa")
    except (OSError, tenure.RecordUnknown):
        await charge("amex")


# ---- caught errors -----------------------------------------------------------------------------------------------


@with_and_without_key
async def test_fallback_outlasts_errors_of_a_later_call(start, style, mail, key):
    mail.faults = {"visa": [429], "receipt": [429, 429]}
    send = style.effect(mail.send, key=key, one_write=True)

    async def handler(run):
        try:
            await send("visa")
        except requests.HTTPError as error:
            await send(f"amex-{error.response.status_code}")
            await send("receipt")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["amex-429", "receipt"]


@pytest.mark.parametrize("can_be_rebuilt", [True, False])
async def test_step_error_returns_or_holds(start, style, mail, monkeypatch, can_be_rebuilt):
    tries = itertools.count()
    send = style.effect(mail.send, key="to")
    if not can_be_rebuilt:
        monkeypatch.setattr("tenure._durable.journaled_calls.decode_error", lambda _: None)

    @style.step
    def decide():
        if next(tries) == 0:
            raise Overloaded(model="large")
        return "refund"

    async def handler(run):
        try:
            await send(await decide())
        except Overloaded as error:
            await send(error.model)
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED" if can_be_rebuilt else "UNKNOWN")
        assert mail.received == ["large"]
        if not can_be_rebuilt:
            await job.accept_new_path()
            await job.reaches("SUCCEEDED")
            assert mail.received == ["large", "refund"]


async def test_handlers_own_timeout_happens_again(address, mail):
    @tenure.step
    async def ask():
        if not mail.received:
            await asyncio.Event().wait()
        return "answer"

    @tenure.effect(key="to")
    async def send(to):
        mail.send(to)

    async def handler(run):
        try:
            await send(await asyncio.wait_for(ask(), 0.2))
        except TimeoutError:
            await send("apology")
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["apology"]


async def test_result_that_came_too_late_stays_too_late(address, mail):
    gave_up = threading.Event()
    ask = tenure.step(lambda: gave_up.wait(60) and "answer")
    send = tenure.effect(mail.send, key="to")

    def handler(run):
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            try:
                send(pool.submit(ask).result(timeout=1))
            except TimeoutError:
                send("apology")
                gave_up.set()
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["apology"]


@pytest.mark.parametrize("form", ["wait", "as_completed"])
async def test_result_that_came_during_the_fallback_stays_too_late(address, mail, form):
    gave_up = asyncio.Event()
    tasks = []

    @tenure.step
    async def ask():
        await gave_up.wait()

    @tenure.effect(key="to")
    async def send(to):
        gave_up.set()
        await tasks[-1]
        mail.send(to)

    async def handler(run):
        tasks.append(asyncio.create_task(ask()))
        if form == "wait":
            done, _ = await asyncio.wait(tasks[-1:], timeout=0.5)
            await send("answer" if done else "apology")
        else:
            try:
                await next(asyncio.as_completed(tasks[-1:], timeout=0.5))
                await send("answer")
            except TimeoutError:
                await send("apology")
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["apology"]


async def test_error_that_is_raised_again_releases_no_other(start, style, mail):
    mail.faults = {"visa": [429], "receipt": [429, 429]}
    send = style.effect(mail.send, key="to", one_write=True)

    async def handler(run):
        await charge_either(send)
        try:
            await send("receipt")
        except OSError:
            await send("alert")
            raise

    async with start(handler) as job:
        assert "alert" in (await job.doubt()).error
    assert mail.received == ["amex", "alert", "receipt"]


@pytest.mark.parametrize("ending", ["own", "first", "last", "group"])
@pytest.mark.parametrize(("key", "shrinks"), [(None, False), ("to", False), ("to", True)])
async def test_batch_recovers_in_two_attempts_unless_it_shrinks(start, style, mail, key, shrinks, ending):
    mail.faults = {"ann": [429], "eve": [429]}
    send = style.effect(mail.send, key=key, one_write=True)

    async def handler(run):
        failures = []
        for to in [each for each in USERS if not (shrinks and each in mail.received)]:
            try:
                await send(to)
            except OSError as error:
                failures.append(error)
        if failures:
            group = ExceptionGroup("some failed", failures)
            raise {"own": ValueError("some failed"), "first": failures[0], "last": failures[-1], "group": group}[ending]

    async with start(handler, attempts_max=2) as job:
        if shrinks:
            assert "Make the work list a step" in (await job.doubt()).error
            assert mail.received.count("bob") == 1 and "eve" not in mail.received
        else:
            assert (await job.reaches("SUCCEEDED")).reason == ""
            assert sorted(mail.received) == list(USERS)


async def test_failing_batch_leaves_an_earlier_fallback_alone(start, style, mail):
    mail.faults = {"visa": [429], "bob": [429, 429]}
    send = style.effect(mail.send, key="to", one_write=True)

    async def handler(run):
        await charge_either(send)
        for to in USERS:
            with contextlib.suppress(OSError):
                await send(to)
        if "bob" not in mail.received:
            raise ValueError("some failed")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["amex", "ann", "eve", "bob"]


async def test_batch_that_keeps_failing_uses_up_its_attempts(start, style, mail):
    mail.faults = {"ann": [429] * 10}
    send = style.effect(mail.send, one_write=True)

    async def handler(run):
        for to in USERS:
            with contextlib.suppress(OSError):
                await send(to)
        raise ValueError("some failed")

    async with start(handler, attempts_max=3) as job:
        await job.reaches("FAILED")
    assert len(mail.faults["ann"]) == 7
    assert mail.received == ["bob", "eve"]


@with_and_without_key
async def test_fallback_outlasts_the_handlers_own_errors(start, style, mail, key):
    mail.faults = {"visa": [429]}
    charge = style.effect(mail.send, key=key, one_write=True)

    async def handler(run):
        await charge_either(charge)
        if run.attempt < 3:
            raise ValueError("not yet")

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).reason == "effects_not_done: 1"
    assert mail.received == ["amex"]


@with_and_without_key
async def test_retry_of_a_success_does_what_was_not_done(start, style, mail, key):
    mail.faults = {"ann": [429]}
    send = style.effect(mail.send, key=key, one_write=True)

    async def handler(run):
        for to in USERS:
            with contextlib.suppress(OSError):
                await send(to)

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).reason == "effects_not_done: 1"
        await retry(job)
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == ["bob", "eve", "ann"]


@pytest.mark.parametrize("has_fallback", [False, True])
async def test_other_answer_is_held_unless_a_fallback_stays(start, style, mail, has_fallback):
    ask = style.step(lambda model: model if mail.received or model == "small" else 1 / 0, name="ask")
    send = style.effect(lambda to, code: mail.send(to), name="send", key="to")

    async def handler(run):
        try:
            code = await ask("large")
        except ZeroDivisionError:
            code = await ask("small") if has_fallback else None
        await send("create", code)
        if run.attempt < 3:
            raise ValueError("not yet")
        await send("mail", code)

    async with start(handler) as job:
        if has_fallback:
            await job.reaches("SUCCEEDED")
        else:
            assert "another value of code" in (await job.doubt()).error
    assert mail.received == (["create", "mail"] if has_fallback else ["create"])


# ---- doubts ------------------------------------------------------------------------------------------------------


async def test_earlier_attempts_doubt_starts_no_fallback(start, style, mail):
    mail.faults = {"visa": ["reset"]}
    charge = style.effect(mail.send, key="to")

    async def handler(run):
        if run.attempt == 1:  # This stands for a crash inside the effect.
            with contextlib.suppress(OSError):
                await charge("visa")
            raise tenure.NotNow(after=0.01)
        await charge_either(charge)

    async with start(handler) as job:
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["visa"]


async def test_doubt_that_did_not_happen_is_tried_again_without_its_fallback(start, style, mail):
    tries = []

    @style.effect(key="to")
    def charge(to):
        tries.append(to)
        if tries == ["visa"]:
            raise TimeoutError

    async def handler(run):
        await charge_either(charge)

    async with start(handler) as job:
        await job.settle(happened=False)
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert tries == ["visa", "visa"]


async def test_retry_loop_sends_no_second_draft_after_a_doubt(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    draft = style.step(lambda to: uuid.uuid4().hex, name="draft")
    send = style.effect(lambda to, text: mail.send(to), name="send")

    async def handler(run):
        for _ in range(3):
            with contextlib.suppress(Exception):
                return await send("ann", await draft("ann"))
        return None

    async with start(handler) as job:
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


async def test_settled_item_of_a_batch_is_finished(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    pay = style.effect(mail.send, name="pay", key="to")
    mark = style.effect(mail.send, name="mark")

    async def handler(run):
        for to in ("ann", "bob"):
            with contextlib.suppress(Exception):
                await pay(to)
                await mark(f"{to}-paid")

    async with start(handler, attempts_max=1) as job:
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "bob-paid", "ann-paid"]


@pytest.mark.parametrize("found", [False, [], {}])
async def test_lookup_without_an_answer_holds(start, style, mail, found):
    mail.faults = {"ann": ["reset"]}
    send = style.effect(mail.send, in_doubt=lambda to: found)

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        assert "lookup" in (await job.settle(happened=False)).error
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "ann"]


async def test_unknown_outcome_that_leaves_the_list_is_a_doubt(start, style, mail):
    mail.faults = {"eve": ["reset"]}
    pay = style.effect(mail.send, key="to", in_doubt=lambda to: None)

    async def handler(run):
        for to in [each for each in USERS if each not in mail.received]:
            await pay(to)

    async with start(handler) as job:
        await job.reaches("UNKNOWN")
        doubts = await job.client.effects_in_doubt(job.name)
        (abandoned,) = (each for each in doubts if not each.stands_for)
        assert (abandoned.detail, len(doubts)) == ("eve", 2)  # The other one asks about the path.
        await job.client.settle_effect(abandoned, happened=True, reason="checked")
        await job.accept_new_path()
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == list(USERS)


# ---- order and identical steps -----------------------------------------------------------------------------------


@pytest.mark.parametrize("change", ["nothing", "step added", "step removed", "no step before"])
async def test_identical_steps_return_to_their_tasks(address, change):
    passwords = {user: set() for user in USERS}

    @tenure.step
    async def draft(user, version=1):
        return user

    @tenure.step
    async def new_password():
        return uuid.uuid4().hex

    async def onboard(run, user):
        if change != "no step before":
            await draft(user)
        if change == ("step removed" if run.attempt == 1 else "step added"):
            await draft(user, 2)
        passwords[user].add(await new_password())

    async def handler(run):
        await asyncio.gather(*(onboard(run, user) for user in (USERS if run.attempt == 1 else USERS[::-1])))
        fail_first(run)

    async with triggered(address, handler, **NEVER_QUIET) as job:
        await job.reaches("SUCCEEDED")
    assert [len(each) for each in passwords.values()] == [1, 1, 1]


async def test_pool_replays_its_order_and_its_identical_steps(address):
    seen = []
    new_password = tenure.step(lambda: uuid.uuid4().hex)

    def handler(run):
        together = threading.Barrier(8, timeout=60)

        def onboard(user):
            together.wait()
            return user, new_password()

        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            calls = [pool.submit(onboard, user) for user in range(8)]
            seen.append([each.result() for each in concurrent.futures.as_completed(calls)])
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert seen[0] == seen[1]


async def test_order_does_not_wait_for_an_item_that_left_the_list(address, mail):
    @tenure.effect(key="to")
    async def send(to):
        mail.send(to)

    async def handler(run):
        await asyncio.gather(*map(send, USERS[:2] if run.attempt == 1 else USERS[1:]))
        fail_first(run)

    async with triggered(address, handler, **NEVER_QUIET) as job:
        assert "returned without reaching the earlier effect send (ann)" in (await job.doubt()).error
    assert sorted(mail.received) == list(USERS)


async def test_retried_item_takes_no_later_items_password(start, style, mail):
    mail.faults = {"ann": [429]}
    accounts = []
    reserve = style.effect(mail.send, key="to", one_write=True)
    new_password = style.step(lambda: uuid.uuid4().hex, name="new_password")
    create = style.effect(lambda user, password: accounts.append(password), name="create", key="user")

    async def handler(run):
        for user in USERS:
            with contextlib.suppress(OSError):
                await reserve(user)
                await create(user, await new_password())
        if len(accounts) < len(USERS):
            raise ValueError("some failed")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert len(set(accounts)) == len(USERS)


@pytest.mark.parametrize(("later_purpose", "repeats"), [("receipt", []), ("letter", ["receipt-1"])])
async def test_shared_line_needs_steps_with_different_arguments(start, style, mail, later_purpose, repeats):
    """The second receipt is the limit that the guide states under "Caught errors"."""
    mail.faults = {"email": [429]}
    numbers = itertools.count(1)
    new_number = style.step(lambda purpose: next(numbers), name="new_number")
    send = style.effect(mail.send, one_write=True)

    async def draw(purpose):
        return await new_number(purpose)

    async def deliver(to):
        await send(to)  # Calls from one line look like a batch, whose failed items are tried again.

    async def handler(run):
        try:
            await deliver("email")
        except requests.HTTPError:
            await draw("letter")
        await deliver(f"receipt-{await draw(later_purpose)}")
        if run.attempt < 3:  # The second attempt finishes nothing new, so the third tries the email again.
            raise tenure.NotNow(after=0.01)

    async with start(handler) as job:
        assert (await job.reaches("UNKNOWN" if repeats else "SUCCEEDED")).held == bool(repeats)
    assert mail.received == ["receipt-2", "email", *repeats]


async def test_password_of_an_item_that_left_the_list_is_not_mailed(start, style, mail):
    mail.faults = {"bob": [429]}
    new_password = style.step(lambda: uuid.uuid4().hex, name="new_password")
    create = style.effect(lambda user, password: None, name="create", key="user")
    send = style.effect(lambda user, password: mail.send(user), name="send", key="user", one_write=True)

    async def handler(run):
        for user in [each for each in USERS if each not in mail.received]:
            password = await new_password()
            await create(user, password)
            await send(user, password)

    async with start(handler) as job:
        assert "another value of password" in (await job.doubt()).error
    assert mail.received == ["ann"]


# ---- lost answers, and what Tenure cannot know -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("answer", "holds"),
    [("same", []), ("other", ["(ann) has a stored", "(bob) has a stored"]), ("item gone", ["lost its result"])],
)
async def test_key_does_not_excuse_a_lost_answer(start, style, mail, answer, holds):
    later = {"same": {"ann": 1, "bob": 2}, "other": {"ann": 3, "bob": 4}, "item gone": {}}[answer]
    codes = style.step(lambda: [later if mail.received else {"ann": 1, "bob": 2}, "x" * 10**6], name="codes")
    create = style.effect(lambda user, code: mail.send(user), name="create", key="user")

    async def handler(run):
        for user, code in (await codes())[0].items():
            await create(user, code)
        fail_first(run)

    async with start(handler) as job:
        for why in holds:
            assert why in (await job.doubt()).error
            await job.accept_new_path()
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == ["ann", "bob"]


async def test_merged_changed_and_skipped_effects_are_named(start, style, mail, caplog):
    charge = style.effect(lambda usd: None, name="charge")
    send = style.effect(lambda to, text: mail.send(to), name="send", key="to")

    async def handler(run):
        for usd in (10, 25, 10):
            await charge(usd)
        if mail.received:
            await send("bob", "Hi")
            return
        await send("ann", "Hello")
        await send("bob", "Hello")
        raise ValueError("a later failure")

    async with start(handler) as job:
        hold = await job.doubt()
        assert "was called again with identical arguments" in hold.error and hold.detail.endswith("10}")
        await job.accept_new_path()
        assert "send (bob) has a stored outcome for another value of text" in (await job.doubt()).error
        await job.accept_new_path()
        assert "without reaching the earlier effect send (ann)" in (await job.doubt()).error
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert "25})" not in caplog.text
    assert mail.received == ["ann", "bob"]


@pytest.mark.parametrize(("is_stopped", "held_attempt"), [(False, 2), (True, 3)])
async def test_open_hold_of_the_path_outlasts_a_deferral_or_stop(
    start, style, mail, monkeypatch, is_stopped, held_attempt
):
    mail.faults = {"visa": [429]}
    send = style.effect(mail.send, key="to", one_write=True)

    async def handler(run):
        with monkeypatch.context() as patch:
            if run.attempt == 2:  # Only this attempt meets the cause of the hold.
                patch.setattr("tenure._durable.journaled_calls.decode_error", lambda _: None)
            try:
                await send("visa")
            except requests.HTTPError:
                await send("amex")
            except tenure.RecordUnknown:
                if is_stopped:
                    state_of(run).cancel("stopped")  # as a shutdown does when its time is over
                    raise
                raise tenure.NotNow(after=0.01) from None
        fail_first(run)
        await send("receipt")

    async with start(handler) as job:
        assert (await job.reaches("UNKNOWN")).attempt == held_attempt
        assert mail.received == ["amex"]
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert mail.received == ["amex", "receipt"]
