"""The workflow that all products replay. Each process makes one attempt at it, and then waits to be killed."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import Counter
from typing import NamedTuple

from bench.programs import work
from bench.programs.loops import Decorator, reply

# The kinds of workflow, and the forms of its handler.
STEPS = "steps"
EFFECTS = "effects"
GATHER = "gather"
SYNC = "sync"
ASYNC = "async"
TYPESCRIPT = "TypeScript"

counts = Counter(executed=0, correct=0, continued=0)


class Plan(NamedTuple):
    job: str
    kind: str
    form: str
    calls: int
    width: int  # the calls in one gather
    attempt: int  # the first one records


def answer(number: int) -> str:
    counts["executed"] += 1
    return reply(number)


async def answer_async(number: int) -> str:
    return answer(number)


def proceed(attempt: int) -> None:
    """Stand for the new work after a replay. As an effect, it also makes Tenure store and check the calls' order."""
    counts["continued"] += 1


async def proceed_async(attempt: int) -> None:
    proceed(attempt)


def check(number: int, result: str) -> None:
    counts["correct"] += result == reply(number)


class Workflow:
    """The planned workflow with a product's decorators. It keeps no result, so memory growth is the product's."""

    def __init__(self, step: Decorator, effect: Decorator) -> None:
        self.plan = Plan(**json.loads(os.environ[work.OPTION]))
        self._worker = os.environ[work.WORKER]
        self._began_s = 0.0
        is_sync = self.plan.form == SYNC
        decorate = effect if self.plan.kind == EFFECTS else step
        self._answer = decorate(answer if is_sync else answer_async)
        self._proceed = effect(proceed if is_sync else proceed_async)

    def wait_for_release(self, version: str) -> None:
        """Wait until the benchmark has read this process's resource use, and start the clock."""
        work.report_ready(version)
        while not work.path(f"{self._worker}.released").exists():
            time.sleep(0.01)
        self._began_s = time.perf_counter()

    def run(self) -> None:
        for number in range(self.plan.calls):
            check(number, self._answer(number))
        for attempt in range(self.plan.attempt):
            self._proceed(attempt)
        self._report()
        time.sleep(work.DAY_S)

    async def run_async(self) -> None:
        if self.plan.kind == GATHER:
            await self._gather()
        else:
            for number in range(self.plan.calls):
                check(number, await self._answer(number))
        for attempt in range(self.plan.attempt):
            await self._proceed(attempt)
        self._report()
        await asyncio.sleep(work.DAY_S)

    async def _gather(self) -> None:
        for first in range(0, self.plan.calls, self.plan.width):
            numbers = range(first, min(first + self.plan.width, self.plan.calls))
            results = await asyncio.gather(*map(self._answer, numbers))
            for number, result in zip(numbers, results, strict=True):
                check(number, result)

    def _report(self) -> None:
        work.note("end", self._worker, {"took_s": time.perf_counter() - self._began_s, **counts})
