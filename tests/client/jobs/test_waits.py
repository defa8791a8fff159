"""The longer waits harm no other program. All times are virtual, and all settings are the defaults."""

import asyncio
from collections import Counter
from contextlib import suppress
from unittest import mock

import pytest
import tenure

from tests.client.jobs.slow_world import JOB, PRICE, RESERVED, SlowWorld, gather, in_virtual_time, task_group

pytestmark = pytest.mark.slow
FOREVER = 1e6


@pytest.fixture
def world():
    return SlowWorld()


def step_of(world):
    @tenure.step
    async def ask(item, seconds):
        return await world.call(item, seconds)

    return ask


def paid_step_of(world, **options):
    @tenure.step
    async def ask(item, seconds):
        async with world.run.reserve(usd=RESERVED, **options) as reservation:
            await world.call(item, seconds)
            reservation.settle(usd=PRICE)

    return ask


def limited_step_of(world, **options):
    @tenure.step
    async def ask(item, seconds):
        async with world.client.limit("model", **options):
            await world.call(item, seconds)

    return ask


async def fail_once(world, error=ConnectionError):
    await asyncio.sleep(1)
    if len(world.attempts) == 1:
        raise error("the source is down")


@tenure.effect(approval=True, one_write=True)
async def publish(item):
    return item


async def end_of_first_attempt(world, handler, **options):
    async with world.serving(handler, **options):
        occurrence = await world.until_attempt_ends()
        return world.now, occurrence


async def fill_limit(world, minutes):
    """Keep a limit of one request a minute busy with more urgent requests."""
    for _ in range(minutes):
        world.rivals.append(asyncio.ensure_future(world.client.limit("model", priority=100).take(wait=3_600)))
    await asyncio.sleep(10)


# ---- after the handler has ended -------------------------------------------------------------------------------------


@in_virtual_time
async def test_race_loser_does_not_delay_a_success(world):
    ask = step_of(world)

    async def handler(run):
        tasks = [asyncio.ensure_future(ask(each, each)) for each in (1, FOREVER)]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    ended_at, occurrence = await end_of_first_attempt(world, handler)
    assert (occurrence.state, ended_at) == ("succeeded", pytest.approx(11, abs=2))


@pytest.mark.parametrize("is_raced", [False, True], ids=["forgotten step", "raced task"])
@in_virtual_time
async def test_success_waits_for_other_steps(world, is_raced):
    ask = step_of(world)

    async def ask_twice():
        await ask(1, 13)
        await asyncio.sleep(15)
        await ask(2, 2)

    async def handler(run):
        world.rivals.append(asyncio.ensure_future(ask_twice() if is_raced else ask(1, 30)))
        if is_raced:
            await asyncio.wait(world.rivals, timeout=1)

    ended_at, occurrence = await end_of_first_attempt(world, handler)
    assert (occurrence.state, ended_at) == ("succeeded", pytest.approx(30, abs=2))


@pytest.mark.parametrize(("caught", "state"), [((), "retrying"), ((ValueError,), "succeeded")])
@in_virtual_time
async def test_forgotten_task_that_fails_prevents_success(world, caught, state):
    @tenure.step
    async def draft():
        await asyncio.sleep(13)
        raise ValueError("no draft")

    async def flow():
        with suppress(*caught):
            await asyncio.gather(draft())

    async def handler(run):
        world.rivals.append(asyncio.ensure_future(flow()))

    assert (await end_of_first_attempt(world, handler))[1].state == state


@pytest.mark.parametrize(
    ("error", "timeout", "expected_s"),
    [(ConnectionError, 180, 91), (ConnectionError, 3_600, 606), (tenure.NotNow, 180, 91), (tenure.Permanent, 180, 11)],
)
@in_virtual_time
async def test_hung_step_delays_a_failure_only_so_long(world, error, timeout, expected_s):
    ask = step_of(world)
    ended_at, _ = await end_of_first_attempt(
        world, lambda run: gather([ask("hung", FOREVER), fail_once(world, error)]), run_timeout=timeout
    )
    assert ended_at == pytest.approx(expected_s, abs=3)


@in_virtual_time
async def test_plain_task_keeps_its_ten_seconds(world):
    ended_at, _ = await end_of_first_attempt(world, lambda run: gather([asyncio.sleep(FOREVER), fail_once(world)]))
    assert ended_at == pytest.approx(11, abs=2)


@in_virtual_time
async def test_begun_effect_outlasts_the_wait_for_steps(world):
    ask = step_of(world)

    @tenure.effect
    async def upload():
        await world.call("upload", 700)
        await ask("inner", 1)

    await world.finish(lambda run: gather([upload(), fail_once(world)]))
    assert world.requests == {"upload": 1, "inner": 1}


@pytest.mark.parametrize("kind", ["step", "effect", "reservation", "checkpoint"])
@in_virtual_time
async def test_failed_handler_finishes_only_its_begun_steps(world, kind):
    ask = step_of(world)
    outcomes = []

    @tenure.step
    async def research():
        await ask("first", 100)
        await paid_step_of(world)("inner", 100)

    @tenure.effect
    async def send(): ...

    async def reserve():
        async with world.run.reserve(usd=1) as reservation:
            reservation.free()

    async def late(run):
        calls = {
            "step": lambda: ask("late", 0),
            "effect": send,
            "reservation": reserve,
            "checkpoint": lambda: run.checkpoint("done"),
        }
        await asyncio.sleep(20)
        try:
            await calls[kind]()
        except tenure.RunEnded:
            outcomes.append("ended")
            raise
        outcomes.append("made")

    await world.finish(lambda run: gather([task_group([research(), late(run)]), fail_once(world)]))
    assert outcomes == ["ended", "made"]
    assert set(world.requests.values()) == {1}
    assert len(world.attempts) == 2


# ---- budgets ---------------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_nested_reservation_keeps_its_deadline(world):
    await world.set_budget(2)

    async def handler(run):
        async with run.reserve(usd=1.95):
            with pytest.raises(tenure.OverBudget) as raised:
                await paid_step_of(world)("inner", 1)
            assert raised.value.facts["needed_usd_micros"] == "2050000"
            raise raised.value

    ended_at, occurrence = await end_of_first_attempt(world, handler)
    assert (occurrence.cost.usd, ended_at) == (0, pytest.approx(30, abs=1))


@pytest.mark.parametrize("wait", [0, 30])
@in_virtual_time
async def test_explicit_wait_falls_back_beside_patient_siblings(world, wait):
    await world.set_budget(0.15)
    ask = paid_step_of(world)

    async def hurried(run):
        await asyncio.sleep(40)
        with suppress(tenure.OverBudget):
            async with run.reserve(usd=RESERVED, wait=wait):
                return None
        return world.now

    async def handler(run):
        *_, world.fell_back_at = await gather([ask(1, 100), ask(2, 100), hurried(run)])

    await world.finish(handler)
    assert world.fell_back_at == pytest.approx(40 + wait, abs=1)
    assert len(world.attempts) == 1


@in_virtual_time
async def test_budget_stop_demands_nothing_for_siblings(world):
    await world.set_budget(2)
    ask = paid_step_of(world, wait=30)
    occurrence = await world.finish(lambda run: gather(ask(each, 45) for each in range(50)))
    assert len(world.attempts) > 1
    assert (world.requests, occurrence.cost.usd) == (Counter(range(50)), 1)


@in_virtual_time
async def test_budget_stop_demands_nothing_for_answers_that_are_stored_later(world):
    await world.set_budget(1)

    @tenure.step
    async def long_research():
        async with world.run.reserve(usd=0.6) as reservation:
            reservation.settle(usd=0.6)
        async with world.run.reserve(usd=0.4) as reservation:
            await world.call("summary", 60)
            reservation.settle(usd=PRICE)

    async def hurried():
        await asyncio.sleep(5)
        await paid_step_of(world, wait=0)("late", 1)

    await world.finish(lambda run: gather([long_research(), hurried()]))
    assert (len(world.attempts), world.requests) == (2, {"summary": 1, "late": 1})


@in_virtual_time
async def test_long_wait_for_a_budget_survives_unanswered_requests(world):
    await world.set_budget(0.15)
    ask = paid_step_of(world)
    finishing = asyncio.ensure_future(world.finish(lambda run: task_group(ask(each, 90) for each in range(2))))
    await asyncio.sleep(40)
    with mock.patch.object(world.run._state.account, "_ask", side_effect=tenure.Unavailable("no sidecar")) as failed:
        await asyncio.sleep(5)
    await finishing
    assert failed.called
    assert (len(world.attempts), world.requests) == (1, {0: 1, 1: 1})


@in_virtual_time
async def test_exhausted_budget_cancels_no_call_of_a_task_group(world):
    await world.set_budget(0.2)
    ask = paid_step_of(world)
    _, occurrence = await end_of_first_attempt(world, lambda run: task_group(ask(each, 90) for each in range(10)))
    assert (occurrence.state, occurrence.cost.usd_micros, world.requests.total()) == ("retrying", 120_000, 6)


@pytest.mark.parametrize("wrap", [tenure.step, tenure.effect(one_write=True)], ids=["step", "effect"])
@pytest.mark.parametrize("scarce", ["limit", "budget"])
@in_virtual_time
async def test_deploy_lets_no_run_succeed_without_its_queued_calls(world, scarce, wrap):
    await (world.set_limit(1) if scarce == "limit" else world.set_budget(0.19))

    @wrap
    async def ask(item):
        async with world.client.limit("model"), world.run.reserve(usd=RESERVED) as reservation:
            await world.call(item, 45)
            reservation.settle(usd=PRICE)

    async def handler(run):
        await asyncio.gather(*map(ask, range(4)), return_exceptions=True)

    async with world.serving(handler):
        await asyncio.sleep(100 if scarce == "limit" else 80)
    assert (await world.occurrence()).state == "retrying"
    working = asyncio.ensure_future(world.client.work())
    await asyncio.sleep(200)
    assert ((await world.occurrence()).state, world.requests) == ("succeeded", Counter(range(4)))
    world.client.stop_work()
    await working


@pytest.mark.parametrize("join", [gather, task_group])
@in_virtual_time
async def test_deploy_starts_no_call_that_has_queued_for_long(world, join):
    await world.set_budget(2)
    ask = paid_step_of(world)
    async with world.serving(lambda run: join(ask(each, 45) for each in range(50))):
        await asyncio.sleep(32)
    assert world.now == pytest.approx(45, abs=3)
    assert (world.requests.total(), (await world.occurrence()).cost.usd_micros) == (20, 400_000)


@pytest.mark.parametrize("ending", ["success", "permanent failure"])
@in_virtual_time
async def test_requests_still_queued_are_neither_charged_nor_sent(world, ending):
    await world.set_limit(1)

    @tenure.step
    async def ask(item):
        async with world.run.reserve(usd=RESERVED) as reservation, world.client.limit("model", wait=600):
            await world.call(item, 1)
            reservation.settle(usd=PRICE)

    async def handler(run):
        world.rivals += [asyncio.ensure_future(ask(each)) for each in range(5)]
        await asyncio.wait(world.rivals, return_when=asyncio.FIRST_COMPLETED)
        if ending != "success":
            raise tenure.Permanent("no")

    _, occurrence = await end_of_first_attempt(world, handler)
    await asyncio.gather(*world.rivals, return_exceptions=True)
    assert (world.requests.total(), occurrence.cost.usd_micros) == (1, 20_000)


@in_virtual_time
async def test_half_paid_step_waits_for_another_runs_reservation(world):
    await world.set_budget(1)
    world.slots = 2

    @world.client.job("other", **JOB, budget="month")
    async def other(run):
        async with run.reserve(usd=0.6) as reservation:
            await asyncio.sleep(200)
            reservation.free()

    @tenure.step
    async def two_turns():
        for turn, usd in enumerate([0.1, 0.5]):
            async with world.run.reserve(usd=usd) as reservation:
                await world.call(turn, 20)
                reservation.settle(usd=PRICE)

    finishing = asyncio.ensure_future(world.finish(lambda run: two_turns()))
    await asyncio.sleep(5)
    await world.client.trigger_job("other")
    await finishing
    assert world.now > 200
    assert world.requests == {0: 1, 1: 1}


# ---- limits ----------------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_run_without_progress_frees_its_slot_for_a_scheduled_neighbour(world):
    await world.set_limit(1)
    await fill_limit(world, 10)
    starts = []

    @world.client.job("neighbour", **JOB | {"schedule": "* * * * *"})
    async def neighbour(run):
        starts.append(world.now)

    ask = limited_step_of(world)
    async with world.serving(lambda run: gather(ask(each, 90) for each in range(5))):
        occurrence = await world.until_attempt_ends()
        await asyncio.sleep(1)
    assert (occurrence.state, starts[0], world.requests) == ("retrying", pytest.approx(60, abs=1), {})


@in_virtual_time
async def test_half_paid_step_stays_in_the_queue(world):
    await world.set_limit(1)

    @tenure.step
    async def two_turns():
        for turn in (1, 2):
            async with world.client.limit("model"):
                await world.call(turn, 20)

    finishing = asyncio.ensure_future(world.finish(lambda run: two_turns()))
    await asyncio.sleep(5)
    await fill_limit(world, 3)
    await finishing
    assert world.requests == {1: 1, 2: 1}


@in_virtual_time
async def test_long_hold_defers_after_the_begun_steps(world):
    await world.set_limit(1)
    ask = limited_step_of(world)
    async with world.serving(lambda run: gather(ask(each, 200) for each in range(3))):
        await asyncio.sleep(5)
        await world.client.limit("model").hold(1_000)
        occurrence = await world.until_attempt_ends()
        assert (occurrence.state, world.now) == ("retrying", pytest.approx(200, abs=2))


@pytest.mark.parametrize("join", [gather, task_group])
@pytest.mark.parametrize("scarce", ["limit", "budget"])
@in_virtual_time
async def test_effect_that_gives_up_waiting_is_not_in_doubt(world, scarce, join):
    await (world.set_limit(24) if scarce == "limit" else world.set_budget(0.15))

    @tenure.effect(one_write=True)
    async def send(item):
        async with world.client.limit("model", wait=22 + item), world.run.reserve(usd=RESERVED, wait=40 + item) as call:
            await world.call(item, 0)
            call.free()

    async def handler(run):
        if scarce == "budget" and len(world.attempts) == 1:
            world.rivals.append(asyncio.ensure_future(paid_step_of(world)("rival", 100)))
            await asyncio.sleep(1)
        await join(map(send, range(30)))

    await world.finish(handler)
    del world.requests["rival"]
    assert len(world.attempts) > 1
    assert world.requests == Counter(range(30))


@in_virtual_time
async def test_replay_behind_a_limit_causes_no_hold(world):
    await world.set_limit(1)

    @tenure.effect(one_write=True)
    async def send(item):
        await world.call(item, 0)

    async def limited(item):
        async with world.client.limit("model"):
            await send(item)

    async def flaky():
        if len(world.attempts) == 1:
            await asyncio.sleep(90)
            raise ConnectionError
        await send("last")

    await world.finish(lambda run: gather([limited(1), limited(2), flaky()]))
    assert world.requests == {1: 1, 2: 1, "last": 1}


# ---- approvals and stops ---------------------------------------------------------------------------------------------


@in_virtual_time
async def test_hung_step_delays_a_request_only_once(world):
    ask = step_of(world)
    ended_at, _ = await end_of_first_attempt(world, lambda run: gather([ask(1, FOREVER), publish(1)]))
    assert len(await world.client.list_approvals()) == 1
    assert ended_at == pytest.approx(615, abs=3)


@in_virtual_time
async def test_request_does_not_wait_for_steps_behind_its_semaphore(world):
    permits = asyncio.Semaphore(2)
    draft = step_of(world)

    @tenure.step
    async def handle(item):
        async with permits:
            await publish(await draft(item, 20 + 40 * (item % 2)))

    await world.finish(lambda run: gather(map(handle, range(4))))
    assert world.approval_rounds[0] == (pytest.approx(76, abs=3), 2)
    assert world.requests == Counter(range(4))


@in_virtual_time
async def test_request_does_not_wait_for_calls_behind_its_reservation(world):
    await world.set_budget(0.15)

    async def task(item):
        async with world.run.reserve(usd=RESERVED):
            await publish(item)

    ended_at, _ = await end_of_first_attempt(world, lambda run: gather(map(task, range(2))))
    assert await world.client.list_approvals()
    assert ended_at == pytest.approx(31, abs=2)


@pytest.mark.parametrize("waits_for", ["limit", "budget", "steps after a failure", "steps before an approval"])
@pytest.mark.parametrize(("stop", "longest_s"), [("kill", 1), ("lost session", 1), ("shutdown", 22)])
@in_virtual_time
async def test_stops_keep_their_speed(world, waits_for, stop, longest_s):
    await world.set_limit(1)
    await world.set_budget(0.15)
    ask = {"limit": limited_step_of, "budget": paid_step_of}.get(waits_for, step_of)(world)
    other = {"steps after a failure": lambda: fail_once(world), "steps before an approval": lambda: publish(1)}

    async def handler(run):
        await gather([*(ask(each, 500) for each in range(5)), other.get(waits_for, lambda: ask(5, 500))()])

    async with world.serving(handler):
        await asyncio.sleep(80)
        first = world.run._state
        assert [each.message.name for each in first.calls.running][-1].split()[0] == waits_for.split()[0]
        requests = world.requests.total()
        if stop == "kill":
            await world.client.set_switch("kill", "test", job="research")
        elif stop == "shutdown":
            world.stop.set()
        else:
            await world.client.set_switch("pause", "test", job="research")
            world.program.io_thread.post(first.session.end, "expired")
        await asyncio.sleep(longest_s)
        assert first.ended
        await asyncio.sleep(200)
        assert world.requests.total() == requests
