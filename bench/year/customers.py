"""The customers. Each deploys three replicas to new hosts every day."""

from __future__ import annotations

import random
from collections import deque
from typing import Any, ClassVar

from msgspec.structs import replace
from tenure.v1 import job_pb2

from bench.cost.node import Node
from bench.cost.states import WHO
from bench.year.driver import DAY_MS, OWNER, ROUND_MS, ROUNDS_PER_DAY, TENANT, Customer, Result, holder_of
from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import row_key
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.specification import Decision
from sidecar.core.kernel.costs import Cost
from sidecar.services.translate.job_specs import spec_of
from sidecar.services.translate.trigger_keys import hash_trigger_key, trigger_record_key, words_to_store


class Crons(Customer):
    """Ten cron jobs that the code defines, and two elections. Every deploy changes one job. It ignores the scale."""

    DAYS = 400
    SERVES = ("cron-*",)
    SCHEDULES = ("0 * * * *", "30 */4 * * *", "0 9 * * 1-5", "0 8 * * 1", "0 6 1 * *", *["0 2 * * *"] * 5)

    async def submit(self, number: int) -> None:
        """Do nothing, because the replicas bring their jobs."""

    def start_replica(self, day: int, host: str) -> str:
        session = super().start_replica(day, host)
        for number, cron in enumerate(self.SCHEDULES):
            schedule = job_pb2.Schedule(cron=cron, zone="Europe/Berlin")
            spec = job_pb2.JobSpec(**OWNER, schedule=schedule, description="" if number else f"version {day:04}")
            self.node.apply(c.DefineJob(tenant=TENANT, name=f"cron-{number}", session=session, spec=spec_of(spec, "")))
        campaign: dict[str, Any] = {"session": session, "waiter": host, "wait_ms": DAY_MS, "steps_down": True}
        for name in ("bot", "poller"):
            self.node.apply(c.AcquireLease(tenant=TENANT, name=name, election=c.ElectionSpec(**OWNER), **campaign))
        return session


class Support(Customer):
    """2,000 keyed tickets a day, each with a step and two effects.

    One in ten also has a refund with job scope and an idempotent call. One in 200 fails, and one in 500 is held for
    an effect in doubt, which nobody settles.
    """

    DAYS = 45
    SERVES = ("ticket",)
    OPTIONS: ClassVar[dict[str, int]] = {}

    async def submit(self, number: int) -> None:
        if number == 0:
            await self.define("ticket", schedule={"manual": {}}, **self.OPTIONS)
        for ticket in self.arrivals(2_000, number):
            key = f"ticket-{ticket:06}"
            record = trigger_record_key("ticket", hash_trigger_key(key))
            changes = {"key": record, "key_words": words_to_store(key), "payload": key.encode()}
            await self.repeat("trigger", changes, "TriggerJobOnce", name="ticket", key=key, payload=key.encode(), **WHO)
            self.rely_on(record, key)
            await self.work()

    async def handle(self, run: Run) -> None:
        node = self.node
        holder = holder_of(run)
        row = node.machine.occurrence(*row_key(run))
        assert row is not None and row.payload is not None
        ticket = row.payload.decode()
        item = ticket.removeprefix("ticket-")
        is_held = int(item) % 500 == 77
        fails = int(item) % 200 == 33

        step = f"{node.machine.idempotency_key(run)}-step-{'h' * 32}"
        node.apply(c.SaveStep(**holder, key=step, name="draft", detail=item, result=bytes(2_000)))
        calls = [await self.effect(run, "reply", bytes(62), item)]
        calls.append(await self.effect(run, "close", None if is_held else b"null", item, number=2))
        if int(item) % 10 == 0:
            calls.append(await self.effect(run, "refund", bytes(30), item, number=3, job_scope=True))
            self.rely_on(calls[-1].key)
            await self.write("survey", run.session, f"survey/{ticket}", b"null", fingerprint=bytes(32))
            self.rely_on(f"survey/{ticket}")

        state: int = job_pb2.OCCURRENCE_STATE_SUCCEEDED
        if is_held:
            state = job_pb2.OCCURRENCE_STATE_UNKNOWN
            self.held.add(row_key(run))
        elif fails:
            state = job_pb2.OCCURRENCE_STATE_FAILED
            self.last_failed_ms = node.clock.now_ms
        if is_held or fails:
            node.apply(c.ReportCalls(**holder, calls=tuple(calls)))
            node.apply(c.FailRun(**holder, error="no response", retryable=False))
        else:
            node.apply(c.CompleteRun(**holder, calls=tuple(calls)))
        self.ends[ticket] = (state, node.clock.wall_ms())


class SupportWithHistory(Support):
    """A support agent that keeps a month of tickets in its history."""

    OPTIONS: ClassVar[dict[str, int]] = {"history_count": 60_000}


class Digests(Customer):
    """5,000 daily jobs, and 1,000 one-shot reminders a day. Each run has one effect."""

    DAYS = 45
    SERVES = ("digest-*", "reminder-*")

    async def submit(self, number: int) -> None:
        users = 5_000 // self.scale
        for user in range(users if number == 0 else 0):
            hour, minute = divmod(user * ROUNDS_PER_DAY // users * ROUND_MS // 60_000, 60)
            await self.define(f"digest-{user:04}", schedule={"cron": f"{minute} {hour} * * *"})
        due = {"once_wall_ms": (self.node.clock.wall_ms() // ROUND_MS + 2) * ROUND_MS}
        for reminder in self.arrivals(1_000, number):
            await self.define(f"reminder-{reminder:06}", schedule=due, remove_when_over=True)


class Tasks(Customer):
    """The product of docs/guide/customer-tasks.md: 10,000 customers with a budget and a task that is due at 07:00.

    Each day brings 1,000 edits and 1,000 reminders. Prompts have 2 kB. Results have 100 bytes to 20 kB, spread evenly
    on a logarithmic scale. All of a morning's drafts wait for approval together, and one in ten is rejected.
    """

    DAYS = 90
    SERVES = ("task:*",)
    SETTINGS: ClassVar[dict[str, int]] = {"job_revisions_max": 3}
    REMINDER_DAYS = 3  # after which the backend erases a past reminder

    def __init__(self, node: Node, scale: int) -> None:
        super().__init__(node, scale)
        self._users = 10_000 // scale
        self._reminders: deque[tuple[int, str]] = deque()  # the due time and the job
        self._asking: list[tuple[str, str, int, int]] = []

    async def submit(self, number: int) -> None:
        for user in range(self._users if number == 0 else 0):
            cap = {"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_MONTH", "amount": 5_000_000}
            await self.call("SetBudget", name=f"customer:{user:05}", spec={"caps": [cap]}, **WHO)
            await self._create(user, "daily", {"cron": "0 7 * * *"})
        wall_ms = self.node.clock.wall_ms()
        due_ms = (wall_ms // ROUND_MS + 2) * ROUND_MS
        for item in self.arrivals(1_000, number):
            user = item % self._users
            self._edit(f"task:{user:05}:daily", payload=b"%2000d" % item)
            self._reminders.append((due_ms, await self._create(user, f"{item:06}", {"once_wall_ms": due_ms})))
        while self._reminders and self._reminders[0][0] < wall_ms - self.REMINDER_DAYS * DAY_MS:
            _, name = self._reminders.popleft()
            self._check_succeeded(name, 1)
            self.node.apply(c.DeleteJob(tenant=TENANT, name=name, erases=True, **WHO))
        if number % ROUNDS_PER_DAY == 0:
            for user in range(self._users):
                self._check_succeeded(f"task:{user:05}:daily", number // ROUNDS_PER_DAY)

    async def _create(self, user: int, task: str, schedule: dict[str, Any]) -> str:
        name = f"task:{user:05}:{task}"
        await self.define(name, schedule=schedule, payload=bytes(2_000), budget=f"customer:{user:05}", protected=True)
        return name

    def _edit(self, name: str, **changes: Any) -> None:
        job = self.node.machine.job(TENANT, name)
        assert job is not None
        definition = c.JobDefinition(tenant=TENANT, name=name, spec=replace(job.spec, **changes))
        self.node.apply(c.ApplyJobs(jobs=(definition,), **WHO))

    def _check_succeeded(self, name: str, times: int) -> None:
        """Check that no due time was missed or has failed, which is how a full store rejects some work."""
        job = self.node.machine.job(TENANT, name)
        assert job is not None and job.succeeded == times, f"{name} has not succeeded {times} times: {job}"

    async def work(self) -> None:
        await super().work()
        for key in self._asking:
            row = self.node.machine.occurrence(*key)
            assert row is not None and row.question is not None, f"the approval request was rejected: {row}"
            decision = Decision.APPROVE if _draw(key)[1] else Decision.REJECT
            self.node.apply(c.DecideApproval(tenant=TENANT, approval=row.question.approval, decision=decision, **WHO))
        self._asking = []
        await super().work()

    async def handle(self, run: Run) -> None:
        node = self.node
        holder = holder_of(run)
        size, is_approved = _draw(row_key(run))
        for progress in (b"drafting", b"drafted"):
            node.apply(c.CheckpointRun(**holder, state=progress))
        if run.attempt == 1:
            step = f"{node.machine.idempotency_key(run)}-step-{'h' * 32}"
            node.apply(c.SaveStep(**holder, key=step, name="draft", result=bytes(size)))
            request = c.ActionRequest("k" * 32, "send", "a" * size)
            node.apply(c.FailRun(**holder, error="", retryable=True, actions=(request,), spent=Cost(usd_micros=10_000)))
            self._asking.append(row_key(run))
            return

        calls = (await self.effect(run, "send", b"null"),) if is_approved else ()
        node.apply(c.CompleteRun(**holder, calls=calls, result=bytes(size)))
        row = node.machine.occurrence(*row_key(run))
        assert row is not None and len(row.result) == size, f"the result of {run.job} was rejected"
        if run.job.endswith(":daily"):  # A reminder's result is erased with it.
            self.results.append(Result(node.clock.now_ms, row_key(run)))


def _draw(occurrence: tuple[str, str, int, int]) -> tuple[int, bool]:
    """Return the size of an occurrence's result, and whether the customer approves it."""
    rng = random.Random(str(occurrence))
    return round(100 * 200 ** rng.random()), rng.random() < 0.9


CUSTOMERS: dict[str, type[Customer]] = {
    "crons": Crons,
    "support": Support,
    "support-history": SupportWithHistory,
    "digests": Digests,
    "tasks": Tasks,
}
