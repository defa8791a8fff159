"""Generates slow, wide handlers, and checks that each of their calls is made and charged once."""

import math
import random
from collections import Counter
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass

import pytest
import tenure

from tests.client.jobs.slow_world import PRICE, RESERVED, SlowWorld, gather, gather_errors, task_group

HALF_OF_TIMEOUT_S = 1_800


@dataclass
class Program:
    durations: list[float]
    form: str = "inside"  # a limit and a reservation "inside" or "around" the step, or a "metered" or "recorded" client
    join: object = gather
    per_minute: int = 0
    at_once: int = 0  # how many reservations the budget has left at the end; 0 for no budget
    asking: int = 0  # how many tasks ask for approval after their call
    fails_at: float | None = None

    def longest_s(self):
        """Return an upper bound of the time that the calls take, queueing included."""
        width = len(self.durations)
        for_limit = 65 * math.ceil(width / self.per_minute) if self.per_minute else 0
        waves = 0
        while width > 0:
            width -= self.at_once + int((width - 1) * PRICE / RESERVED) if self.at_once else width
            waves += 1
        return for_limit + waves * (max(self.durations) + 2) + 30


def draw(seed, forms):
    rng = random.Random(seed)
    width = rng.choice([1, 2, 4, 12, 50, 50, rng.randint(1, 500), 500])
    while True:
        longest = rng.choice([1, 12, 45, 90, rng.uniform(1, 600), 600])
        shortest = rng.choice([1, longest])
        program = Program(
            [rng.uniform(shortest, longest) for _ in range(width)],
            rng.choice(forms),
            rng.choice([gather, gather, task_group, gather_errors]),
            per_minute=rng.choice([0, 1, 5, 24, 120]),
            at_once=rng.choice([0, 1, 10, width // 3]),
            asking=rng.choice([0, 1, min(width, 50)]),
            fails_at=rng.choice([None, None, 0, rng.uniform(0, longest)]),
        )
        cancels_its_calls = program.join is task_group and program.fails_at is not None
        if program.longest_s() < HALF_OF_TIMEOUT_S and not cancels_its_calls:
            return program


async def check(world, program):
    items = range(len(program.durations))
    if program.per_minute:
        await world.set_limit(program.per_minute)
    if program.at_once:
        await world.set_budget(
            PRICE * (len(items) - 1) + RESERVED * program.at_once + PRICE * (program.form == "around")
        )
    if program.form in ("metered", "recorded"):
        metered = world.metered(limit="model" if program.per_minute else None, record=program.form == "recorded")
    sent = Counter()

    @asynccontextmanager
    async def admitted(item):
        limit = world.client.limit("model") if program.per_minute else nullcontext()
        async with world.run.reserve(usd=RESERVED) as reservation, limit:
            before = world.requests[item]
            yield
            reservation.settle(usd=PRICE * (world.requests[item] - before))

    @tenure.step
    async def ask(item):
        async with admitted(item) if program.form == "inside" else nullcontext():
            return await (metered if program.form == "metered" else world.call)(item, program.durations[item])

    @tenure.effect(approval=True, one_write=True)
    async def send(item):
        sent[item] += 1

    async def task(item):
        async with admitted(item) if program.form == "around" else nullcontext():
            answer = await (metered(item, program.durations[item]) if program.form == "recorded" else ask(item))
        if item < program.asking:
            await send(item)
        return answer

    source = SlowWorld()

    @tenure.step
    async def fetch():
        if not source.requests and program.fails_at is not None:
            await source.call("source", program.fails_at)
            raise ConnectionError("the source is down")

    async def handler(run):
        assert await program.join([fetch(), *map(task, items)]) == [None, *items]

    occurrence = await world.finish(handler)
    assert world.requests == Counter(items)
    assert sent == Counter(range(program.asking))
    assert float(occurrence.cost.usd) == pytest.approx(world.bill)
    if program.fails_at is None:
        assert len(world.attempts) == 1 + bool(program.asking)
