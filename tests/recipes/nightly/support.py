"""A provider with faults, and a clock that moves it together with the fake cluster and the handlers."""

import asyncio
import json
import threading
import time
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from examples.nightly import documents, stand_in
from tests.support.waiting import eventually

CONTACT = {"owner": "search", "runbook_url": "https://wiki.example"}
TIMEOUT_S = 180
HOUR_S = 3600
# What a purchase can meet, and whether its reservation must then stay counted.
FAULTS = [*[(status, False) for status in (401, 403, 404, 413, 422)], (502, True), ("timeout", True)]


class Provider(stand_in.Provider):
    """Bills the highest possible cost. ``on_purchase`` has functions that may each replace one purchase's answer.

    A batch's validation ends with the first poll or listing, because the clock is paused while a run waits for it.
    """

    def __init__(self, hours, webhook_url=""):
        super().__init__(hours, webhook_url)
        self.bytes_per_token = 1
        self.needs_h = None  # if set, every new batch is valid and takes this long
        self.on_purchase = []
        self.rejections = []  # the statuses for the next purchases, which buy nothing
        self.delays = []  # the answers for the next purchases, which wait in `delayed` until `deliver`
        self.delayed = []
        self.is_down = False
        self.requests = Counter()

    def answer(self, method, target, headers, body):
        is_purchase = (method, target) == ("POST", "/v1/batches")
        with self.lock:
            self.requests[method, target] += 1
            if self.is_down and target.startswith("/v1/"):
                return 502, b"Bad gateway"
            if is_purchase and self.rejections:
                return stand_in.error(self.rejections.pop(0), "Not now.")
            if is_purchase and self.delays:
                self.delayed.append(json.loads(body))
                fault = self.delays.pop(0)
            else:
                answer = super().answer(method, target, headers, body)
                fault = self.on_purchase.pop(0) if is_purchase and self.on_purchase else None
            if method == "GET":
                for batch in self.batches.values():
                    batch.validating_h = 0
        return (fault and fault(headers)) or answer

    def deliver(self):
        with self.lock:
            self._create(self.delayed.pop())

    def _create(self, order):
        answer = super()._create(order)
        if self.needs_h:
            batch = self.batches[answer[1]["id"]]
            batch.is_valid = True
            batch.needs_h = self.needs_h
        return answer

    def count_errors(self):
        errors = [batch.shown["errors"] for batch in self.batches.values()]
        return Counter(each["data"][0]["code"] for each in errors if each)

    def assert_each_document_was_bought_at_most_once(self):
        accepted = [batch for batch in self.batches.values() if batch.shown["status"] != "failed"]
        bought = Counter(each["custom_id"] for batch in accepted for each in batch.requests)
        assert set(bought.values()) == {1}

    def assert_all_is_collected(self):
        """Compare the database with the provider's results. Return the number of stored vectors."""
        shown = [batch.shown for batch in self.batches.values()]
        assert {each["status"] for each in shown} <= set(stand_in.ENDED)
        assert self.downloaded == {each[file] for each in shown for file in ("output_file_id", "error_file_id")} - {
            None
        }
        with documents.transaction() as database:
            rows = database.execute("SELECT text, vector FROM documents WHERE vector IS NOT NULL").fetchall()
        assert all(vector == str(stand_in.embedding_of(text)) for text, vector in rows)
        assert len(rows) == sum(each["request_counts"]["completed"] for each in shown)
        return len(rows)


def lose_answer(headers):
    return 502, b"Bad gateway"


@contextmanager
def delayed_purchase(program, provider, fault):
    """Let the next purchase meet a 504 or a timeout. The provider receives it only with `Provider.deliver`."""
    released = threading.Event()

    def answer(headers):
        if fault == "timeout":
            released.wait(TIMEOUT_S)
        return 504, b"Gateway timeout"

    if fault == "timeout":
        program.openai.batches.create = partial(program.openai.batches.create, timeout=2)
    provider.delays = [answer]
    try:
        yield
    finally:
        released.set()


class Clock:
    """Virtual time. It replaces the module `time` in the code under test."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._ahead_s = 0

    def time(self):
        return time.time() + self._ahead_s

    def hours(self):
        return self._ahead_s / HOUR_S

    def advance(self, seconds):
        self._cluster.advance(seconds)
        self._ahead_s += seconds

    def advance_to_night(self):
        """Move to 01:00 UTC, so that a test knows when its daily budget starts again."""
        self.advance((HOUR_S - self.time()) % (24 * HOUR_S))

    async def run_until(self, agent, condition, step_s=60):
        """Advance by ``step_s`` whenever no run is active, until the condition holds."""

        async def has_happened():
            if await agent.occurrences("night:*", state="running"):
                return False
            result = condition()
            if await result if asyncio.iscoroutine(result) else result:
                return True
            self.advance(step_s)
            return False

        await eventually(has_happened, 4 * TIMEOUT_S, poll_s=0.002)  # A day has 1,440 polls.


@asynccontextmanager
async def serving(agent, usd):
    await agent.set_budget("night", usd=f"{usd}/day")
    async with agent.lifespan():

        async def is_defined():
            return len([job async for job in agent.list_jobs("night:*")]) == 3

        await eventually(is_defined, TIMEOUT_S)
        await agent.edit_job("night:start", enabled=False)  # The fake rejects an advance past a due time.
        yield


async def is_counted(program, provider, fault, part):
    """Submit a part whose only attempt meets a fault. Return whether the budget has counted anything."""
    agent = program.agent
    released = threading.Event()
    if fault == "timeout":
        program.openai.batches.create = partial(program.openai.batches.create, timeout=2)
        provider.on_purchase = [lambda headers: released.wait(TIMEOUT_S) and None]
    else:
        provider.rejections = [fault]
    async with serving(agent, 1):
        await agent.edit_job("night:submit", retry_initial="1h", retry_max="1h")
        submit = await agent.trigger_job("night:submit", payload={**part, "until": program.time.time() + HOUR_S})

        async def has_ended():
            return (await agent.get_occurrence(submit)).state not in ("pending", "running")

        await eventually(has_ended, TIMEOUT_S)
        released.set()
        assert provider.requests["POST", "/v1/batches"] == 1
        return (await agent.get_budget("night")).spent.usd > 0


async def states_of(agent, job):
    return Counter(each.state for each in await agent.occurrences(job))
