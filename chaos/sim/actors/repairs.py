"""An operator who submits work and repairs it through the API, as the runbooks say, and never states a falsehood."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

import grpc.aio
from google.protobuf.message import Message
from tenure.v1 import dedup_pb2, dedup_pb2_grpc, job_pb2, job_pb2_grpc, switch_pb2, switch_pb2_grpc

from chaos.sim.checkers.effects import PAYMENTS, SCHEDULED, TRIGGERED, EffectsChecker, Work
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Dialer, Routes
from chaos.sim.world.wire import Channel
from chaos.sim.world.world import HostClock

_STUBS = {
    job_pb2.DESCRIPTOR: job_pb2_grpc.JobServiceStub,
    dedup_pb2.DESCRIPTOR: dedup_pb2_grpc.DedupServiceStub,
    switch_pb2.DESCRIPTOR: switch_pb2_grpc.SwitchServiceStub,
}
_BY: dict[str, Any] = {"actor": "operator", "reason": "sim"}
# The effects whose identity depends on a draft or on the release, so that a new path may repeat them.
_UNSTABLE = ("post", "ticket", "file")


class Repairer:
    def __init__(self, routes: Routes, effects: EffectsChecker) -> None:
        world = self._world = routes.world
        self._effects = effects
        self._dialer = Dialer(routes, "operator", HostClock(world, SECOND, 0))
        self._stubs: dict[object, Any] = {}
        self.has_jobs = False
        self.paused = False
        self.leaving = False
        self.is_thorough = False  # the next round retries all that it can
        self.before_resume: Callable[[], None] | None = None  # called once, after the retries that follow a restore
        self.rounds = 0
        self.unfinished: list[Work] = []  # what was queued, running, held or ready for a retry in the latest listing
        self.have_all_lost_steps = False  # of the unfinished work

    def start(self) -> None:
        loop = self._dialer.add_thread().loop
        with running(loop):
            loop.create_task(self._live()).add_done_callback(lambda life: life.result())

    async def _live(self) -> None:
        world = self._world
        while not self.leaving:
            await asyncio.sleep(world.between(100, 600) / 1_000)
            try:
                await self._repair() if self.has_jobs else await self._define_jobs()
            except grpc.aio.AioRpcError:
                self._stubs = {}

    async def _call(self, request: Message) -> Any:
        """Call the method that the request is named after. After an error, the caller moves to any sidecar."""
        if not self._stubs:
            host = self._world.rng.choice(list(self._world.hosts))
            channel = cast(Any, Channel(partial(self._dialer.connect, host, local=True)))
            self._stubs = {file: stub(channel) for file, stub in _STUBS.items()}
        method = getattr(self._stubs[request.DESCRIPTOR.file], request.DESCRIPTOR.name.removesuffix("Request"))
        if "request_id" in request.DESCRIPTOR.fields_by_name:
            cast(Any, request).request_id = f"{self._world.rng.getrandbits(64):016x}"
        try:
            return await method(request, timeout=1.0)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.INVALID_ARGUMENT:
                self._world.checkers.code_crashed("operator", error)
            raise

    async def _define_jobs(self) -> None:
        world = self._world
        end_ms = (world.epoch_us + world.shape.duration_us) // 1_000
        schedules = {
            SCHEDULED: job_pb2.Schedule(interval=job_pb2.IntervalSchedule(every_ms=1_000), end_wall_ms=end_ms),
            TRIGGERED: job_pb2.Schedule(manual=job_pb2.ManualSchedule()),
        }
        request = job_pb2.ApplyJobsRequest(**_BY)
        for name, schedule in schedules.items():
            spec = job_pb2.JobSpec(
                owner="sim",
                runbook_url="https://wiki.example/sim",
                schedule=schedule,
                overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW,
                concurrent_max=4,
                timeout_ms=2_000,
                interrupt_grace_ms=200,
                retry=job_pb2.RetryPolicy(attempts_max=world.between(1, 2), initial_ms=world.between(100, 1_000)),
                history_count=world.rng.choice((1, 2, 3, 20)),
            )
            request.jobs.add(tenant=TENANT, name=name, spec=spec)
        await self._call(request)
        self.has_jobs = True

    async def _repair(self) -> None:
        world = self._world
        if not world.calm and world.chance(400):
            trigger = job_pb2.TriggerJobRequest(tenant=TENANT, name=TRIGGERED, payload=b"order", **_BY)
            trigger.group = world.rng.choice(("", "", "ann", "ann", "bob"))
            await self._call(trigger)
        if not world.calm and not self.paused and world.chance(300):
            await self._backfill()
        if world.calm or self.paused or self.is_thorough or world.chance(500):
            await self._settle_doubts()
            await self._retry()
        if self.paused:
            if (callback := self.before_resume) is not None:
                self.before_resume = None
                callback()
            for switch in (await self._call(switch_pb2.ListSwitchesRequest())).switches:
                await self._call(switch_pb2.ClearSwitchRequest(switch_id=switch.switch_id, **_BY))
                world.reach("fleet resumed after a restore")
            self.paused = False
            await self._backfill()

    async def _backfill(self) -> None:
        to_ms = self._world.true_wall_ms() - 1_000
        request = job_pb2.BackfillJobRequest(tenant=TENANT, name=SCHEDULED, to_wall_ms=to_ms, **_BY)
        request.from_wall_ms = max(to_ms - self._world.between(2_000, 6_000), self._world.epoch_us // 1_000 - 1_000)
        for due in (await self._call(request)).due:
            self._world.reach(f"backfill: {due.what}")
            # The effects of such a due time are in doubt, so the operator may insist without risking a duplicate.
            is_new = not self._effects.has_started(Work.of(SCHEDULED, due.due_wall_ms, 0))
            if due.what == "restored" and is_new and self._world.chance(500):
                request.from_wall_ms = due.due_wall_ms - 1
                request.to_wall_ms = due.due_wall_ms + 1
                request.repeat_forgotten = True
                await self._call(request)
                self._world.reach("backfill of a restored due time confirmed")

    async def _settle_doubts(self) -> None:
        """Settle each doubt from the receiver's log. A changed call waits until the earlier call is settled."""
        listing = dedup_pb2.ListRecordsRequest(tenant=TENANT, state=dedup_pb2.RECORD_STATE_UNKNOWN)
        records = (await self._call(listing)).records
        for record in sorted(records, key=lambda each: bool(each.placement.stands_for)):
            work = Work.of(record.job, record.due_wall_ms, record.sequence)
            if record.placement.whole_path and self._may_repeat_work(work):
                continue
            happened = self._effects.has_received(work, record.name)
            happened |= record.name in PAYMENTS and self._effects.is_paid(work)
            request = dedup_pb2.ResolveRecordRequest(tenant=TENANT, key=record.key, attempt=record.attempt, **_BY)
            request.resolution = dedup_pb2.RESOLUTION_COMPLETED if happened else dedup_pb2.RESOLUTION_RETRY
            await self._call(request)
            what = "changed call" if record.placement.stands_for else "doubt"
            settled = f"{what} settled as {'done' if happened else 'not done'}"
            self._world.reach("new path accepted" if record.placement.whole_path else settled)

    def _may_repeat_work(self, work: Work) -> bool:
        return any(self._effects.has_received(work, name) for name in _UNSTABLE)

    def _is_given_up(self, row: job_pb2.Occurrence) -> bool:
        # A rejected call whose arguments have changed since stays undone, however often the success is retried.
        if row.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED:
            return self._world.calm
        return row.reason.startswith("resolved by") and row.state == job_pb2.OCCURRENCE_STATE_FAILED

    async def _choose_step(self, row: job_pb2.Occurrence) -> str:
        request = job_pb2.ExplainOccurrenceRequest(tenant=TENANT, job=row.job, due_wall_ms=row.due_wall_ms)
        entries = (entry for each in (await self._call(request)).occurrences for entry in each.progress.entries)
        keys: list[str] = [each.key for each in entries if each.kind == job_pb2.PROGRESS_KIND_STEP]
        return self._world.rng.choice(keys or [""])

    async def _retry(self) -> None:
        world = self._world
        rows = (await self._call(job_pb2.ListOccurrencesRequest(tenant=TENANT, page_size=1_000))).occurrences
        rows = [row for row in rows if not self._is_given_up(row)]
        left = [row for row in rows if row.state < job_pb2.OCCURRENCE_STATE_SUCCEEDED or row.held or row.can_retry]
        self.have_all_lost_steps = all(row.lost_steps for row in left)
        self.unfinished = [Work.of(row.job, row.due_wall_ms, row.sequence) for row in left]
        self.rounds += 1
        retries_all = world.calm or self.is_thorough
        self.is_thorough = False
        for row in rows:
            work = Work.of(row.job, row.due_wall_ms, row.sequence)
            which = {"tenant": TENANT, "job": row.job, "due_wall_ms": row.due_wall_ms, "sequence": row.sequence} | _BY
            retry_per_thousand = 700 if row.held else 300
            with suppress(grpc.aio.AioRpcError):
                if row.can_retry and (retries_all or world.chance(retry_per_thousand)):
                    vouches = row.restored and self._effects.did_nothing_since_backup(work) and world.chance(700)
                    step = await self._choose_step(row) if not world.calm and world.chance(300) else ""
                    await self._call(
                        job_pb2.RetryOccurrenceRequest(nothing_since_backup=vouches, drop_from_step=step, **which)
                    )
                    if vouches:
                        world.reach("retried with nothing since the backup")
                elif row.held and self._effects.has_succeeded(work):
                    done = job_pb2.OCCURRENCE_RESOLUTION_SUCCEEDED
                    await self._call(job_pb2.ResolveOccurrenceRequest(attempt=row.attempt, resolution=done, **which))
                    world.reach("hold resolved after another occurrence's success")
                elif row.held and row.progress.path_holds and self._may_repeat_work(work):
                    failed = job_pb2.OCCURRENCE_RESOLUTION_FAILED
                    await self._call(job_pb2.ResolveOccurrenceRequest(attempt=row.attempt, resolution=failed, **which))
                    world.reach("new path declined")
                elif row.held and "has left the history" in row.why_no_retry:
                    # Only a backfill that may repeat work could continue it, so the operator gives it up.
                    failed = job_pb2.OCCURRENCE_RESOLUTION_FAILED
                    await self._call(job_pb2.ResolveOccurrenceRequest(attempt=row.attempt, resolution=failed, **which))
