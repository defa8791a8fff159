"""Copies the cluster's change stream into the history, to show what the cluster decided and why."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence

import grpc.aio
from tenure.v1 import watch_pb2, watch_pb2_grpc

from chaos.checking.family import is_offer
from chaos.history import Event, Writer
from chaos.live.requests import Access

# Each watch ends after this time and moves to the next node, so that a partitioned node cannot block the stream.
WATCH_S = 2.0
RETRY_S = 0.2
# Matches the run's unique name prefix, which the history omits.
PREFIX = re.compile(r"^chaos-[0-9a-f]+-")
SUBJECTS = {
    "lease": "lease", "record": "record", "job": "job", "occurrence": "job", "run": "job", "switch": "switch",
}  # fmt: skip
# A fault may have changed the leader's wall clock. If an event's timestamp differs from the local clock by more than
# this, the history records the event's arrival time instead.
CLOCK_US = 5_000_000


class Events:
    """Watches the change stream and writes its events to the history.

    Set ``only_ours`` on a shared cluster to drop the events of other clients. ``jobs`` names the jobs of the user's
    agent, whose events are kept too.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        access: Access,
        writer: Writer,
        wall_ms_at_zero: float,
        *,
        only_ours: bool,
        jobs: Collection[str] = (),
    ) -> None:
        self._addresses = addresses
        self._access = access
        self._writer = writer
        self._wall_ms_at_zero = wall_ms_at_zero
        self._only_ours = only_ours
        self._jobs = jobs
        self._sessions: set[str] = set()  # sessions that appeared in events about this run's leases, records or jobs
        self.offers = 0  # how often a leader in the family was asked to step down
        self._next = 0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._follow())

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _follow(self) -> None:
        """Watch each node in turn, resuming at the revision where the previous watch ended."""
        while True:
            for address in self._addresses:
                request = watch_pb2.WatchRequest(tenant=self._access.tenant, from_revision=self._next)
                try:
                    async with self._access.channel(address) as channel:
                        watch = watch_pb2_grpc.WatchServiceStub(channel).Watch(request, timeout=WATCH_S)
                        async for answer in watch:
                            for event in answer.events:
                                self._record(event)
                            self._next = answer.revision + 1
                except grpc.aio.AioRpcError as error:
                    if error.code() is grpc.StatusCode.OUT_OF_RANGE:
                        # The cluster no longer has the requested revision. Revision 0 makes the next watch start with
                        # new events.
                        self._next = 0
                    if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
                        await asyncio.sleep(RETRY_S)

    def _record(self, event: watch_pb2.Event) -> None:
        kind = watch_pb2.EventKind.Name(event.kind).removeprefix("EVENT_KIND_").lower()
        about = SUBJECTS.get(kind.partition("_")[0])
        name = PREFIX.sub("", event.subject)
        if self._only_ours:
            if name != event.subject or (about == "job" and name in self._jobs):
                self._sessions.add(event.session_id)
            elif about or event.session_id not in self._sessions:
                return
        now_us = self._writer.now_us()
        reported_us = int((event.wall_ms - self._wall_ms_at_zero) * 1_000)
        line = Event(
            revision=event.revision,
            at_us=reported_us if abs(now_us - reported_us) < CLOCK_US else now_us,
            kind=kind.replace("_", " "),
            subject=f"{about}/{name}" if about else name,
            session=event.session_id,
            token=event.token,
            attempt=event.attempt,
            due_ms=event.due_wall_ms,
            why=", ".join(filter(None, (event.cause, event.reason, event.actor))),
        )
        self._writer.write(line)
        self.offers += is_offer(line)
