"""Simulate many relays and their workers in one process.

    python -m bench.fleet.workers FILE RELAYS WORKERS_EACH RUN_SECONDS

Each relay runs the real relay code, and has its own TLS connection. Each worker runs the Python client's own session
code, so it renews, resends and expires as a real one does. It also reopens a lost session, dials a second stream in a
stall, and checks for queued work while its slot is busy. Only the socket between worker and relay is omitted, which
would take the CPU time of this machine that the voters need. Settings come from the environment.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
import time
import uuid
from pathlib import Path
from typing import Any, TextIO, cast

import grpc
import uvloop
from google.protobuf.message import Message
from tenure._base import errors
from tenure._jobs import slot_warning
from tenure._session.connection import causes
from tenure._session.connection.session import COMPLETE_RUN, SERVE, Feed, Hooks, Kind, Operation, Session, Timing
from tenure.v1 import job_pb2, session_pb2
from tenure.v1.session_pb2 import ConnectRequest, ConnectResponse

from bench.fleet.notes import CONFIRMED, FINISHED, KEEPALIVE_S, LOST, MOVED, SERVING, STARTED, TTL_MS, note
from sidecar.config.loading import load
from sidecar.relay.identity import Identity
from sidecar.relay.stream import RelayedStream
from sidecar.relay.voters import Voters
from sidecar.services.calls.rejection import ApiError

CALL_S = 10.0
RETRY_S = 0.2
POLL_S = 0.5


class Call(Operation[Any]):
    def __init__(self, kind: Kind[Any, Any]) -> None:
        super().__init__(kind, asyncio.get_running_loop().time() + CALL_S)
        self.error: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

    def deliver(self, value: Any, error: Exception | None) -> None:
        self.error.set_result(error)


class Link:
    """One stream of a worker. Its relay uses it as the gRPC call context."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._dialed_s = time.monotonic()
        self.woken = asyncio.Event()

    def invocation_metadata(self) -> None:
        """Return no metadata, because the worker has no access token."""

    async def read(self) -> bytes:
        session = self._worker.session
        while self._worker.link is not self or (request := session.outgoing(time.monotonic())) is None:
            self.woken.clear()
            await self.woken.wait()
        if request.HasField("keep_alive"):
            self._worker.sent_s[request.keep_alive.id] = time.monotonic()
        return request.SerializeToString()

    async def write(self, data: bytes) -> None:
        self._worker.receive(self, ConnectResponse.FromString(data), self._dialed_s)


class Worker(Feed):
    """One session of a worker that serves every job, one run at a time."""

    def __init__(self, name: str, notes: TextIO, voters: Voters, run_s: float) -> None:
        self._name = name
        self._notes = notes
        self._voters = voters
        self._run_s = run_s
        self._opening = session_pb2.OpenSessionRequest(ttl_ms=TTL_MS, request_id=uuid.uuid4().hex)
        self._runs: set[str] = set()
        self._tasks = asyncio.TaskGroup()
        self._timer: asyncio.TimerHandle | None = None
        self._ended = asyncio.Event()
        self.link: Link | None = None
        self.sent_s: dict[int, float] = {}
        hooks = Hooks(wake=self._wake, rearm=self._rearm, ended=lambda _: self._ended.set(), feed=self)
        self.session = Session(
            Timing.of(TTL_MS, None, None), time.monotonic, hooks, grace_ms=TTL_MS, in_flight_max=1_000
        )
        self.session.renew_within(KEEPALIVE_S)

    async def run(self) -> None:
        """Work until the session is lost."""
        async with self._tasks:
            endless = [self._tasks.create_task(each) for each in (self._stay_connected(), self._serve())]
            await self._ended.wait()
            note(self._notes, LOST, self._name)
            for task in endless:
                task.cancel()

    # ---- the connection

    def _wake(self) -> None:
        if self.link is not None:
            self.link.woken.set()

    def _rearm(self, delay_s: float = 0.0) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self.session.ended is None:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._rearm(self.session.tick(attached=self.link is not None))

    async def _stay_connected(self) -> None:
        """Keep a stream open. Once per stall, after half the TTL, dial a second one beside it."""
        session = self.session
        streams: set[asyncio.Task[None]] = set()
        dialed_after = None
        try:
            while True:
                is_stuck = session.stalled and time.monotonic() > session.confirmed_at + session.ttl_s / 2
                if not streams or (is_stuck and dialed_after != session.confirmed_at):
                    dialed_after = session.confirmed_at if streams else None
                    streams.add(asyncio.create_task(self._stream()))
                _, streams = await asyncio.wait(streams, timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in streams:
                task.cancel()

    async def _stream(self) -> None:
        self.session.streams += 1
        attach = session_pb2.Attach(tenant="default", session_id=self.session.id, generation=self.session.streams)
        if not self.session.id:
            attach.open.CopyFrom(self._opening)
        link = Link(self)
        try:
            await RelayedStream(self._voters, cast(Any, link), ConnectRequest(attach=attach), asyncio.Event()).run()
        except (ApiError, grpc.aio.AioRpcError) as error:
            if isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.NOT_FOUND:
                self.session.end(causes.SESSION_ENDED)
        if self.link is link:
            self.link = None
        await asyncio.sleep(RETRY_S)

    def receive(self, link: Link, response: ConnectResponse, dialed_s: float) -> None:
        if response.HasField("attached"):
            self.link = link
            self.session.on_attach(response.attached, dialed_s)
            self.session.resend_pending()
        for ack in response.keep_alive_acks:
            if (sent_s := self.sent_s.pop(ack.id, None)) is not None:
                note(self._notes, CONFIRMED, self._name, (time.monotonic() - sent_s) * 1000)
        self.session.on_message(response)

    # ---- the work

    async def _persist(self, kind: Kind[Any, Any], request: Message) -> bool:
        """Send an operation until it succeeds or fails for good, and return whether it succeeded."""
        while self.session.ended is None:
            call = Call(kind)
            self.session.submit(call, request)
            error = await call.error
            if not isinstance(error, errors.Indefinite | errors.Unavailable | errors.Overloaded):
                return error is None
            await asyncio.sleep(max(error.retry_delay, RETRY_S))
        return False

    async def _serve(self) -> None:
        if await self._persist(SERVE, job_pb2.ServeJobsRequest(jobs=["*"], slots=1)):
            note(self._notes, SERVING, self._name)

    def on_attach(self, session: Session, attached: session_pb2.Attached) -> None:
        for run in attached.runs:
            self._start(run)

    def on_push(self, session: Session, push: session_pb2.Push) -> None:
        self._start(push.run_assigned.run)

    def _start(self, run: job_pb2.Run) -> None:
        if run.job and run.run_id not in self._runs and self.session.ended is None:
            self._runs.add(run.run_id)
            note(self._notes, STARTED, run.job, time.time() * 1000 - run.due_wall_ms)
            self._tasks.create_task(self._work(run))

    async def _work(self, run: job_pb2.Run) -> None:
        check = self._tasks.create_task(self._check_slots())
        await asyncio.sleep(self._run_s)
        check.cancel()
        if await self._persist(COMPLETE_RUN, job_pb2.CompleteRunRequest(run_id=run.run_id, token=run.token)):
            note(self._notes, FINISHED, run.job)

    async def _check_slots(self) -> None:
        await asyncio.sleep(slot_warning.CHECK_AFTER_S * random.uniform(1, slot_warning.SPREAD))
        request = job_pb2.ListJobsRequest(tenant="default", page_size=slot_warning.ROWS_MAX).SerializeToString()
        with contextlib.suppress(ApiError, grpc.aio.AioRpcError):
            voter = await self._voters.wait_for_voter(CALL_S)
            await voter.call("unary_unary", "/tenure.v1.JobService/ListJobs", request, CALL_S)


async def _keep_working(notes: TextIO, voters: Voters, run_s: float) -> None:
    name = uuid.uuid4().hex
    while True:
        await Worker(name, notes, voters, run_s).run()


async def _count_moves(notes: TextIO, relays: list[Voters]) -> None:
    noted = 0
    while True:
        await asyncio.sleep(POLL_S)
        moves = sum(each.moves for each in relays)
        for _ in range(moves - noted):
            note(notes, MOVED, "relay")
        noted = moves


async def simulate(notes: TextIO, relay_count: int, workers_each: int, run_s: int) -> None:
    settings = load().settings
    identity = Identity(settings)
    relays: list[Voters] = []
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_count_moves(notes, relays))
        for _ in range(relay_count):
            relays.append(voters := Voters(settings.join, identity, lambda _: None))
            tasks.create_task(voters.run())
            await voters.wait_for_voter(None)
            for _ in range(workers_each):
                tasks.create_task(_keep_working(notes, voters, run_s))


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a", buffering=1) as file:
        uvloop.run(simulate(file, *map(int, sys.argv[2:])))
