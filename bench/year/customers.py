"""The three customers. Each deploys three replicas to new hosts every day."""

from __future__ import annotations

from typing import Any, ClassVar

from tenure.v1 import job_pb2

from bench.cost.states import WHO
from bench.year.driver import DAY_MS, OWNER, ROUND_MS, ROUNDS_PER_DAY, TENANT, Customer, holder_of
from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import row_key
from sidecar.core.jobs.runs.rows import Run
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
    OUTGROWS_RECORDS = True

    async def submit(self, number: int) -> None:
        users = 5_000 // self.scale
        for user in range(users if number == 0 else 0):
            hour, minute = divmod(user * ROUNDS_PER_DAY // users * ROUND_MS // 60_000, 60)
            await self.define(f"digest-{user:04}", schedule={"cron": f"{minute} {hour} * * *"})
        due = {"once_wall_ms": (self.node.clock.wall_ms() // ROUND_MS + 2) * ROUND_MS}
        for reminder in self.arrivals(1_000, number):
            await self.define(f"reminder-{reminder:06}", schedule=due, remove_when_over=True)


CUSTOMERS: dict[str, type[Customer]] = {
    "crons": Crons,
    "support": Support,
    "support-history": SupportWithHistory,
    "digests": Digests,
}
