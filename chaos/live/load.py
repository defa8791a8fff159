"""The main program of a load agent: many clients that send an open-loop load to one sidecar.

``chaos.live.agents`` starts this program with a ``Task`` as JSON, and with the sidecar's address in ``TENURE_ADDRESS``.
These rules apply:

1. The start times of operations depend only on the seed, not on responses. If no client is free, an operation waits in
   a bounded queue, and its latency counts from its scheduled start. If the queue is full, the operation
   is dropped and counted.
2. A client sends one request at a time, and each start time is used for exactly one operation. A client that must
   finish an activity, such as releasing its lease, has priority over clients that would start a new activity.
3. Each operation is recorded when it starts and when it ends, so ``kill -9`` loses nothing.
4. SIGURG stops the load: clients finish their activities, and scheduled jobs keep running. SIGURG is used because it is
   harmless to a process that has not installed its handlers yet. SIGTERM also stops the jobs and the process.
5. SIGWINCH blocks the event loop until SIGCONT arrives.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

import grpc.aio
import msgspec
import tenure
import uvloop
from msgspec.structs import replace

from chaos.history import Operation, Process
from chaos.live import mutants
from chaos.live.recorder import ENDED_WITH_SESSION, ActiveBelief, Recorder
from chaos.live.requests import Access, HeldLease, KeyState, LibraryRequester, Requester
from chaos.live.schedule import IDLE_JOBS
from chaos.live.unary_client import UnaryRequester
from chaos.live.work import Worker
from chaos.live.workload import Workload, arrivals

T = TypeVar("T")

# An operation that is this late counts as missed and is not sent, because the process must have been stalled.
STALLED_S = 1.0
# When behind schedule, still yield to the event loop after this many operations, so that the clients can run.
YIELD_EVERY = 100
CONNECT_S = 10.0
FINISH_S = 10.0
POLL_S = 0.02
POST_WAIT_MS = 2_000
LEDGER = "ledger.sqlite"
MODES = ("pause", "drain", "kill")


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one load agent process."""

    process: str
    node: str  # the node whose sidecar the process connects to
    folder: str  # the directory for the process's history files
    started_us: int  # the start of the history, on the monotonic clock
    from_us: int  # the start of this process, as recorded in the history
    prefix: str  # prepended to all names, to avoid collisions with other runs
    processes: int  # the number of processes that share the workload's rate
    seed: int
    workload: Workload
    access: Access = Access()


class Starts:
    """Assigns scheduled start times to clients.

    A client that must finish an activity, such as releasing its lease, has priority over idle clients.
    """

    def __init__(self, backlog_max: int, now_us: Callable[[], int]) -> None:
        self._backlog_max = backlog_max
        self._now_us = now_us
        self._late: deque[int] = deque()
        self._ending: deque[asyncio.Future[int | None]] = deque()
        self._free: deque[asyncio.Future[int | None]] = deque()
        self.dropped = 0
        self.over = False

    def arrive(self, intended_us: int) -> None:
        for waiting in (self._ending, self._free):
            while waiting:
                client = waiting.popleft()
                if not client.done():
                    client.set_result(intended_us)
                    return
        if len(self._late) < self._backlog_max:
            self._late.append(intended_us)
        else:
            self.dropped += 1

    async def to_end(self) -> int:
        """Wait for permission to continue an activity, and return the operation's scheduled start time."""
        intended_us = None if self.over else await self._next(self._ending)
        return self._now_us() if intended_us is None else intended_us

    async def to_begin(self) -> int | None:
        """Wait until a new activity may start. Return its scheduled start time, or None if the load has stopped."""
        return None if self.over else await self._next(self._free)

    async def _next(self, waiting: deque[asyncio.Future[int | None]]) -> int | None:
        if self._late:
            return self._late.popleft()
        permit: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        waiting.append(permit)
        return await permit

    def end(self) -> None:
        """Stop the load and wake all waiting clients, so that they finish their activities immediately."""
        self.over = True
        self._late.clear()
        for client in (*self._ending, *self._free):
            if not client.done():
                client.set_result(None)


class Client:
    """A load client. It runs randomly chosen activities, and sends one request at a time."""

    def __init__(
        self, task: Task, number: int, starts: Starts, recorder: Recorder, requester: Requester, reader: UnaryRequester
    ) -> None:
        self._task = task
        self._workload = task.workload
        self._starts = starts
        self._recorder = recorder
        self._name = f"{task.process}.{number}"
        self._requester = requester
        self._reader = reader
        self._rng = random.Random(f"{task.seed}/{self._name}")
        self._number = 0
        mix = task.workload.mix
        self._weights = msgspec.structs.astuple(mix)
        self._kinds = (self._lease, self._record, self._read, self._stale_read, self._switch)

    async def run(self) -> None:
        while True:
            await self._requester.ready()
            intended_us = await self._starts.to_begin()
            if intended_us is None:
                return
            kind = self._rng.choices(self._kinds, self._weights)[0]
            # Rejections and unknown outcomes are already in the history, so the client moves on to its next activity.
            with contextlib.suppress(tenure.TenureError, TimeoutError):
                await kind(intended_us)

    async def compete_for_post(self) -> None:
        """Compete for one long-held lease, as replicas do in a leader election. The workload's rate does not apply."""
        name = f"{self._task.prefix}post"
        subject = "lease/post"
        while not self._starts.over:
            try:
                held, belief = await self._take(self._recorder.now_us(), name, subject, POST_WAIT_MS)
                polls = int(self._rng.uniform(0.5, 1) * self._workload.post_ms / 1_000 / POLL_S)
                for _ in range(polls):
                    await asyncio.sleep(POLL_S)
                    if not held.valid or self._starts.over:
                        break
                self._recorder.end_belief(belief)
                now_us = self._recorder.now_us()
                await self._do(now_us, "release", subject, self._requester.release(name, held), token=held.token)
            except tenure.TenureError:
                await asyncio.sleep(POLL_S)

    async def _do(
        self,
        intended_us: int,
        action: str,
        subject: str,
        call: Awaitable[T],
        to_fields: Callable[[T], dict[str, Any]] = lambda _: {},
        **request_fields: Any,
    ) -> T:
        self._number += 1
        operation = Operation(
            client=self._name, number=self._number, action=action, subject=subject, node=self._task.node,
            intended_us=intended_us, start_us=self._recorder.now_us(), session=self._requester.session_id,
            **request_fields,
        )  # fmt: skip
        if action not in ENDED_WITH_SESSION:
            return await self._recorder.record_call(operation, call, to_fields)

        def on_resend() -> None:
            """Record a new operation, because the client library has resent the request under a new session.

            The original operation keeps an unknown outcome, because it may have taken effect. The end of the old
            session undid any such effect, but other clients may have seen it before then.
            """
            nonlocal operation
            self._number += 1
            operation = replace(operation, number=self._number, session="")
            self._recorder.write(operation)

        def final_operation() -> Operation:
            return replace(operation, session=self._requester.session_id or operation.session)

        self._requester.resend_callbacks.add(on_resend)
        try:
            return await self._recorder.record_call(operation, call, to_fields, final_operation)
        finally:
            self._requester.resend_callbacks.discard(on_resend)

    # ---- activities --------------------------------------------------------------------------------------------

    async def _lease(self, intended_us: int) -> None:
        """Acquire a lease, with or without waiting in the queue. Hold it for a random time, then release it."""
        rng = self._rng
        requester = self._requester
        name, subject = self._lease_name()
        wait_ms = rng.randint(1, self._workload.wait_ms) if rng.random() < 0.5 else 0
        cancel_after_ms = rng.uniform(0, wait_ms) if rng.random() < 0.2 else None
        held, belief = await self._take(intended_us, name, subject, wait_ms, cancel_after_ms)
        await asyncio.sleep(rng.uniform(0, self._workload.hold_ms / 1_000))
        if rng.random() < 0.3:
            intended_us = await self._starts.to_end()
            checking = requester.check(name, held.token)
            with contextlib.suppress(tenure.TenureError):
                await self._do(
                    intended_us, "check", subject, checking, lambda state: {"state": state}, token=held.token
                )
        if isinstance(requester, UnaryRequester) and rng.random() < 0.1:
            # Imitate a client that never releases its lease. It acts as the holder until its session expires.
            requester.abandon_session()
            return
        intended_us = await self._starts.to_end()
        self._recorder.end_belief(belief)
        await self._do(intended_us, "release", subject, requester.release(name, held), token=held.token)

    async def _take(
        self, intended_us: int, name: str, subject: str, wait_ms: int, cancel_after_ms: float | None = None
    ) -> tuple[HeldLease, ActiveBelief]:
        """Acquire a lease and record that this client acts as its holder.

        If ``cancel_after_ms`` is set, cancel the request after that time.
        """

        async def acquire() -> HeldLease:
            async with asyncio.timeout(None if cancel_after_ms is None else cancel_after_ms / 1_000):
                return await self._requester.acquire(name, wait_ms)

        def to_fields(held: HeldLease) -> dict[str, Any]:
            return {"token": held.token, "session": held.session_id}

        held = await self._do(intended_us, "acquire", subject, acquire(), to_fields, wait_ms=wait_ms)
        return held, self._recorder.believe(self._name, subject, held)

    def _lease_name(self) -> tuple[str, str]:
        """Choose a random lease. Return its name in the cluster and its subject in the history."""
        workload = self._workload
        rng = self._rng
        contended = rng.random() < workload.contended_share
        count = workload.contended_names if contended else workload.quiet_names
        name = f"{'hot' if contended else 'quiet'}-{rng.randrange(count)}"
        return self._task.prefix + name, f"lease/{name}"

    async def _record(self, intended_us: int) -> None:
        """Begin a record for an idempotency key. If this client gets the attempt, complete or fail it."""
        rng = self._rng
        requester = self._requester
        key, subject = self._key()
        begun = await self._do(intended_us, "begin", subject, requester.begin(key), _record_fields)
        if begun.state != "new":
            return
        intended_us = await self._starts.to_end()
        action = "complete"
        state = ""
        value = f"{self._name}/{self._number}"
        if rng.random() < 0.8:
            ending = requester.complete(key, begun, value)
        else:
            action = "fail"
            state = rng.choice(("retryable", "retryable", "final"))
            value = "" if state == "retryable" else value
            ending = requester.fail(key, begun, value, state == "retryable")
        await self._do(intended_us, action, subject, ending, attempt=begun.attempt, state=state, value=value)

    def _key(self) -> tuple[str, str]:
        """Choose an idempotency key, and return it with its subject in the history.

        Keys come from a window that slides with time, so that all processes compete for the same recent keys.
        """
        newest = self._recorder.now_us() * self._workload.keys_per_s / 1_000_000
        oldest = newest - self._workload.keys_per_s * self._workload.keys_ms / 1_000
        name = f"key-{max(int(self._rng.uniform(oldest, newest)), 0)}"
        return self._task.prefix + name, f"record/{name}"

    async def _read(self, intended_us: int) -> None:
        if self._rng.random() < 0.5:
            name, subject = self._lease_name()
            await self._do(intended_us, "look", subject, self._requester.holder(name), lambda token: {"token": token})
        else:
            key, subject = self._key()
            await self._do(intended_us, "read", subject, self._requester.record(key), _record_fields)

    async def _stale_read(self, intended_us: int) -> None:
        name, subject = self._lease_name()
        reading = self._reader.local_holder(name)
        await self._do(intended_us, "look", subject, reading, lambda found: {"token": found[0], "stale_ms": found[1]})

    async def _switch(self, intended_us: int) -> None:
        """Set a switch on an idle job, read the switch back, and clear it."""
        name = self._rng.choice(IDLE_JOBS)
        job = self._task.prefix + name
        subject = f"switch/{name}"
        mode = self._rng.choice(MODES)
        setting = self._requester.set_switch(job, mode)
        switch_id = await self._do(intended_us, "set", subject, setting, lambda id: {"value": id}, state=mode)
        intended_us = await self._starts.to_end()
        reading = self._reader.switch(job)
        with contextlib.suppress(tenure.TenureError):
            await self._do(intended_us, "read", subject, reading, lambda found: {"value": found[0], "state": found[1]})
        intended_us = await self._starts.to_end()
        await self._do(intended_us, "clear", subject, self._requester.clear_switch(switch_id), value=switch_id)


def _record_fields(key_state: KeyState) -> dict[str, Any]:
    return {"state": key_state.state, "attempt": key_state.attempt, "value": key_state.value}


class Load:
    """The load of one process: its sessions, its clients, and the schedule of their operations."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._workload = task.workload
        self._recorder = Recorder(Path(task.folder), task.process, task.started_us)
        self._starts = Starts(task.workload.backlog_max, self._recorder.now_us)
        self._load_stopped = asyncio.Event()
        self._stopping = asyncio.Event()
        self._missed = 0

    async def run(self) -> None:
        """Run the load until SIGTERM arrives."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGURG, self._load_stopped.set)
        loop.add_signal_handler(signal.SIGTERM, self._stop)
        loop.add_signal_handler(signal.SIGWINCH, self._block)
        async with contextlib.AsyncExitStack() as stack:
            opened = await _until(self._stopping, self._open(stack))
            if opened is not None:
                await self._serve(*opened)
        self._record_losses()
        self._recorder.close()

    @staticmethod
    def _block() -> None:
        """Block the event loop until SIGCONT arrives, as a blocking call in async code would."""
        while signal.sigtimedwait({signal.SIGCONT}, 0):
            pass  # discard any SIGCONT that is pending from an earlier pause
        signal.sigwait({signal.SIGCONT})

    def _stop(self) -> None:
        self._load_stopped.set()
        self._stopping.set()

    async def _open(self, stack: contextlib.AsyncExitStack) -> tuple[list[Client], tenure.Client]:
        """Connect all clients.

        Return the clients and one extra session. That session runs the jobs and competes for the long-held lease
        ("post") that imitates a leader election.
        """
        task = self._task
        workload = self._workload
        channel = await stack.enter_async_context(task.access.channel())
        job_session, *sessions = [
            await stack.enter_async_context(await self._connect()) for _ in range(workload.sessions + 1)
        ]
        shared = [LibraryRequester(session) for session in sessions]
        requesters: list[Requester] = [shared[number % len(shared)] for number in range(workload.clients)]
        for _ in range(workload.plain_clients):
            plain = self._plain(channel)
            stack.push_async_callback(plain.close)
            requesters.append(plain)
        reader = self._plain(channel)
        clients = [
            Client(task, number, self._starts, self._recorder, requester, reader)
            for number, requester in enumerate([LibraryRequester(job_session), *requesters])
        ]
        return clients, job_session

    def _plain(self, channel: grpc.aio.Channel) -> UnaryRequester:
        task = self._task
        workload = self._workload
        return UnaryRequester(channel, task.access.tenant, task.process, workload.ttl_ms, workload.timeout_ms)

    async def _connect(self) -> tenure.Client:
        """Connect to the sidecar, retrying until it is available."""
        access = self._task.access
        workload = self._workload
        while True:
            try:
                return await tenure.connect(
                    tenant=access.tenant, credentials=access.credentials(), insecure=access.insecure,
                    agent=self._task.process, connect_timeout=CONNECT_S,
                    ttl_ms=workload.ttl_ms, disconnect_grace_ms=workload.disconnect_grace_ms,
                    timeout=workload.timeout_ms / 1_000,
                )  # fmt: skip
            except tenure.Unavailable as error:
                print(f"{self._task.process}: {error}", file=sys.stderr)

    async def _serve(self, clients: list[Client], job_session: tenure.Client) -> None:
        task = self._task
        workload = self._workload
        running = {asyncio.create_task(client.run()) for client in clients[1:]}
        if workload.post_ms:
            running.add(asyncio.create_task(clients[0].compete_for_post()))
        worker = Worker(task.process, task.prefix, workload, Path(task.folder) / LEDGER, self._recorder)
        working = asyncio.create_task(worker.serve(job_session))
        refreshing = asyncio.create_task(self._refresh_beliefs())
        await _until(self._load_stopped, self._arrive())
        self._starts.end()
        await _join(running)
        await self._stopping.wait()
        job_session.stop_work()
        await _join({working})
        refreshing.cancel()

    async def _arrive(self) -> None:
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        begun_us = self._recorder.now_us()
        rng = random.Random(f"{self._task.seed}/{self._task.process}")
        for number, at_s in enumerate(arrivals(self._workload, self._task.processes, rng)):
            ahead_s = begun_s + at_s - loop.time()
            if ahead_s > 0 or number % YIELD_EVERY == 0:
                await asyncio.sleep(max(ahead_s, 0))
            if loop.time() - begun_s - at_s > STALLED_S:
                self._missed += 1
            else:
                self._starts.arrive(begun_us + int(at_s * 1_000_000))

    async def _refresh_beliefs(self) -> None:
        """Extend the recorded holding period of each held lease several times per TTL.

        Otherwise a renewed lease would appear in the history as having ended.
        """
        while True:
            await asyncio.sleep(self._workload.ttl_ms / 6_000)
            self._recorder.refresh_beliefs()
            self._record_losses()

    def _record_losses(self) -> None:
        """Record the numbers of dropped and missed operations, if there are any."""
        if self._starts.dropped or self._missed:
            name = self._task.process
            from_us = self._task.from_us
            dropped = self._starts.dropped
            self._recorder.write(
                Process(name=name, kind="agent", from_us=from_us, dropped=dropped, missed=self._missed)
            )


async def _until(event: asyncio.Event, work: Awaitable[T]) -> T | None:
    """Return the result of ``work``. If ``event`` is set first, cancel the work and return None."""
    task = asyncio.ensure_future(work)
    waiting = asyncio.ensure_future(event.wait())
    await asyncio.wait({task, waiting}, return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    if task.done():
        return task.result()
    task.cancel()
    await asyncio.wait({task})
    return None


async def _join(tasks: set[asyncio.Task[None]]) -> None:
    """Wait for the tasks, and cancel those that exceed ``FINISH_S``. Re-raise unexpected errors to fail the process."""
    done, late = await asyncio.wait(tasks, timeout=FINISH_S)
    for each in late:
        each.cancel()
    await asyncio.gather(*late, return_exceptions=True)
    for each in done:
        each.result()


def main(arguments: list[str]) -> None:
    # Block SIGCONT so that ``_block`` can wait for it. Do this before any thread starts, because threads inherit the
    # signal mask. A blocked SIGCONT still resumes a process after SIGSTOP.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCONT})
    mutants.apply_selected("agent")
    uvloop.run(Load(msgspec.json.decode(arguments[0], type=Task)).run())


if __name__ == "__main__":
    main(sys.argv[1:])
