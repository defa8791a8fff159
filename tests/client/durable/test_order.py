"""The order of outcomes among many threads."""

from types import SimpleNamespace

from tenure._base.runtime.drivers import IN_THREAD, run_blocking
from tenure._base.runtime.host_process.waits import ThreadState
from tenure._durable import order


def test_outcome_that_waits_for_a_busy_thread_is_not_stalled(monkeypatch):
    outcomes = order.Order(SimpleNamespace(), quiet_s=1)
    states = iter([ThreadState.RUNNING, ThreadState.WAITING])
    monkeypatch.setattr(order, "thread_states", lambda _: {1: next(states)})
    first, second = order._Waiter((order.Rank.NEW, 1)), order._Waiter((order.Rank.NEW, 2))
    outcomes._queue += [first, second]
    rounds = []

    async def wait_behind(driver, waiter):
        rounds.append(waiter)
        if len(rounds) == 1:  # The first outcome polls during this round, and stalls in the next.
            await outcomes._let_threads_rest(driver, {1})

    monkeypatch.setattr(outcomes, "_wait_behind", wait_behind)
    run_blocking(outcomes._wait(IN_THREAD, second, lambda: 60))
    assert rounds == [second, second]
