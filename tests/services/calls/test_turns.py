"""Turns and the window, with a clock and a log that only the test advances."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest

from sidecar.observability.overload import Overload, Source
from sidecar.proposer.pressure import IN_FLIGHT_FREE, Pressure
from sidecar.services.calls import turns as turns_module
from sidecar.services.calls.turns import SLICE_S, Turns
from sidecar.services.calls.window import OWN_SLOTS, OWN_SLOTS_MIN, RESERVE, SLOT_BYTES, SLOTS, Window
from tests.support.waiting import eventually

A, B, OTHER = Source("t", "a"), Source("t", "b"), Source("other", "c")


class Node:
    """A runtime and its proposer. ``started`` and ``rejected`` list the calls' names."""

    def __init__(self, *, rests=False):
        self.now_s = 0.0
        self.last_handle = 0
        self.pending = {}
        self.on_results = []
        self.pressure = Pressure(1_000, 200)
        self.started = []
        self.rejected = {}
        self.shed = []
        self.proposer = self
        self.clock = SimpleNamespace(monotonic_s=lambda: self.now_s)
        self.metrics = SimpleNamespace(request_shed=self.shed.append)
        self.overload = Overload()
        self.turns = Turns(self, Window(self), rests=rests)

    def pending_bytes(self, handle):
        return self.pending.get(handle, 0)

    def add(self, name, source, *, wait_max_s=None, needs_room=True, size=100, takes_s=0.0, fails=None):
        def start(_):
            self.started.append(name)
            self.now_s += takes_s
            if fails:
                raise fails
            self.last_handle += 1
            self.pending[self.last_handle] = size

        call = SimpleNamespace(start=start, reject=lambda error: self.rejected.update({name: error}))
        return self.turns.add(call, source, wait_max_s, needs_room=needs_room)

    def fill(self):
        for _ in range(SLOTS):
            assert self.add("filler", Source("t", "filler")) is None
        self.started.clear()

    async def commit(self, count=None):
        for handle in list(self.pending)[:count]:
            del self.pending[handle]
        await self.settle()

    async def settle(self):
        for on_results in self.on_results:
            on_results()
        await iterate(3)


async def iterate(count):
    loop = asyncio.get_running_loop()
    for _ in range(count):
        done = loop.create_future()
        loop.call_soon(done.set_result, None)
        await done


async def test_streams_take_turns_within_the_window():
    node = Node()
    node.fill()
    for number in range(3):
        node.add(f"a{number}", A)
    node.add("b0", B)
    await node.settle()
    assert node.started == []
    await node.commit(3)
    assert node.started == ["a0", "b0", "a1"]


async def test_tenant_with_many_streams_gets_one_turn_per_round():
    node = Node()
    node.fill()
    for _ in range(RESERVE):
        assert node.add("reserve", OTHER) is None
    node.started.clear()
    for number in range(10):
        node.add("t", Source("t", f"s{number}"))
    for _ in range(10):
        node.add("other", OTHER)
    await node.commit(RESERVE + 4)
    assert node.started == ["t", "other", "t", "other"]


async def test_small_tenant_keeps_its_reserve():
    node = Node()
    node.fill()
    node.add("waits", A)
    assert [node.add("small", OTHER) is None for _ in range(RESERVE + 1)] == [True] * RESERVE + [False]


async def test_ending_waits_only_for_its_own_stream():
    node = Node()
    node.fill()
    node.add("a's acquire", A)
    node.add("a's release", A, needs_room=False)
    node.add("b's release", B, needs_room=False)
    await node.settle()
    assert node.started == ["b's release"]
    node.add("b's acquire", B)
    await node.commit(1)
    assert node.started == ["b's release", "a's acquire", "a's release"]


async def test_endings_do_not_close_the_window():
    node = Node()
    for number in range(10 * SLOTS):
        assert node.add("release", Source("t", f"s{number}"), needs_room=False) is None
    node.fill()


async def test_wave_of_endings_waits_only_for_its_own_commits():
    node = Node()
    for _ in range(3 * OWN_SLOTS):
        node.add("wave", A, needs_room=False)
    node.add("other", B, needs_room=False)
    assert node.started == ["wave"] * OWN_SLOTS + ["other"]
    await node.commit()
    assert node.started.count("wave") == 2 * OWN_SLOTS


async def test_large_proposals_take_more_slots():
    node = Node()
    assert [node.add("large", A, size=SLOTS // 2 * SLOT_BYTES) is None for _ in range(3)] == [True, True, False]


async def test_window_shrinks_while_the_loop_lags():
    node = Node()
    node.pressure.note_lag(5_000)
    for _ in range(SLOTS):
        node.add("call", A)
        node.add("release", B, needs_room=False)
    assert [node.started.count(each) for each in ("call", "release")] == [IN_FLIGHT_FREE + 1, OWN_SLOTS_MIN]


async def test_call_is_rejected_on_time_behind_a_longer_wait():
    node = Node()
    node.fill()
    node.add("long", A, wait_max_s=20)
    node.add("short", A, wait_max_s=1)
    node.add("exempt", A, wait_max_s=1).expires = False
    node.now_s = 1.0
    await eventually(lambda: node.rejected)  # No commit wakes the queue.
    error = node.rejected["short"]
    assert (error.reason, error.row.definite, node.shed) == ("OVERLOADED", True, ["waiting"])
    assert error.retry_delay_ms == 1_000
    await node.commit()
    assert (node.started, list(node.rejected)) == (["long", "exempt"], ["short"])


async def test_one_iteration_starts_one_slice():
    node = Node()
    for number in range(6):
        node.add(number, A, takes_s=SLICE_S * 0.6)
    counts = [len(node.started)]
    while counts[-1] < 6:
        await iterate(1)
        counts.append(len(node.started))
    assert counts[0] == 2 and max(map(int.__sub__, counts[1:], counts)) <= 4  # ``iterate`` spans two iterations.


async def test_listings_rest_as_long_as_they_took(monkeypatch):
    node = Node(rests=True)
    timers = []
    loop = asyncio.get_running_loop()
    fake = SimpleNamespace(call_soon=loop.call_soon, call_later=lambda *timer: timers.append(timer))
    monkeypatch.setattr(turns_module, "asyncio", SimpleNamespace(get_running_loop=lambda: fake))
    node.add("first", A, takes_s=0.5)
    node.add("second", B)
    await iterate(3)
    ((rest_s, resume),) = timers
    assert (rest_s, node.started) == (0.5, ["first"])
    resume()
    assert node.started == ["first", "second"]


async def test_bug_in_one_call_strands_no_other():
    node = Node()
    node.fill()
    node.add("buggy", A, fails=KeyError())
    node.add("next", A)
    await node.commit()
    assert node.started == ["buggy", "next"]
    assert (node.rejected["buggy"].reason, node.rejected["buggy"].row.definite) == ("INTERNAL", False)


@pytest.mark.parametrize("seed", range(10))
async def test_every_call_ends_once_and_in_its_streams_order(seed):
    rng = random.Random(seed)
    node = Node()
    node.fill()
    sources = [A, B, OTHER, Source("other", "d")]
    calls = {}
    withdrawn = set()
    for number in range(600):
        source = rng.choice(sources)
        is_ending = rng.random() < 0.2
        wait_max_s = None if is_ending else rng.choice((0.5, 5))
        turn = node.add(number, source, wait_max_s=wait_max_s, needs_room=not is_ending, takes_s=rng.random() / 500)
        calls[number] = (source, is_ending, turn)
        victim = rng.randrange(number + 1)
        if rng.random() < 0.3 and (turn := calls[victim][2]) and turn.call:
            node.turns.withdraw(turn)
            withdrawn.add(victim)
        if rng.random() < 0.1:
            node.now_s += rng.random() / 5
            await node.commit(rng.randrange(8))
    for _ in range(100):
        await node.commit()
    assert sorted([*node.started, *node.rejected, *withdrawn]) == list(calls)
    assert node.rejected and withdrawn and not any(calls[number][1] for number in node.rejected)
    for source in sources:
        started = [number for number in node.started if calls[number][0] == source]
        assert started == sorted(started)
