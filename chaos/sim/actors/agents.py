"""Simulated agents that model the client's side of the guarantees in virtual time.

An agent opens a session, keeps it alive, works under leases, records idempotency keys and transfers leases. It also
cancels requests, crashes, and retries at another node when a node does not respond. It follows two rules
of the real client:

* It relies on its leases until ``safe_until`` on its own clock. That deadline counts from when the agent sent its
  last confirmed renewal.
* It retries a request with the same request key until the outcome is certain.

An agent connects to its sidecar over a local socket or over TCP. A TCP connection can be dropped in transit. The
sidecar then sees the connection break, but the agent notices late or never.

An agent's behaviour is written as a generator that yields each operation it waits for, so the code reads from top to
bottom. A *life* is one run of the agent's process, from its start to its exit or crash.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from msgspec.structs import replace

from chaos.sim.checkers.leases import Belief, HistoryChecker
from chaos.sim.nodes.sidecar import TENANT, CoreProcess, is_expired
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, HostClock, HostState, World
from sidecar.core.commands import (
    AcquireLease,
    AttachSession,
    BeginRecord,
    CloseSession,
    Command,
    CompleteRecord,
    FailRecord,
    OpenSession,
    OwnerLoss,
    ReleaseLease,
    RequestKey,
    Resolution,
    ResolveRecord,
    TransferLease,
)
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import (
    BeginOutcome,
    LeaseGranted,
    LeaseTransferred,
    RecordBegun,
    RecordCompleted,
    Rejected,
    Result,
    SessionAttached,
    SessionOpened,
    SessionsRenewed,
)
from sidecar.proposer import Failed

LEASES = ("report", "mail", "index")
_LOCAL_US = (100, 3_000)  # range of the one-way latency between an agent and a sidecar
CALL_TIMEOUT_MS = 1_500
_GRACE_MS = 400

Wait = Callable[[Callable[[Any], None]], None]  # starts an operation and passes its outcome to the callback
Step = Generator[Wait, Any, Any]
SidecarCall = Callable[
    [CoreProcess, Callable[[Any], None]], None
]  # runs on a sidecar and passes the response to the callback


def _is_definite(outcome: object) -> bool:
    """Return True if the request definitely was not applied and never will be."""
    if isinstance(outcome, Failed):
        return outcome.definite
    return isinstance(outcome, Rejected) and is_expired(outcome)


class SessionOver(Exception):
    """The session has ended or can no longer be trusted, so the agent must restart."""


class Agent:
    def __init__(self, world: World, checker: HistoryChecker, name: str, tenant: str = TENANT) -> None:
        self._world = world
        self._checker = checker
        self.name = name
        self._tenant = tenant
        self._clock = HostClock(world, world.between(1, 1_000_000) * MILLISECOND, 0)
        self._clock.drift(world.between(-world.shape.drift_ppm, world.shape.drift_ppm))
        self._names = 0
        self._last_request = -1  # the latest request's number in the linearizability checker
        self._life = 0
        self._sidecar_host = self._any_host()
        self._session = ""
        self._connection = ""  # ID of the current stream; empty if unary calls keep the session alive
        self._generation = 0  # how many streams this session has had
        self._operations = 0  # number of operations sent over streams in this session
        self._ttl_ms = 1_000
        self._safe_until_us = 0  # on the agent's own clock
        self._tokens: dict[str, int] = {}  # lease -> fencing token, for the leases that this agent believes it holds
        self._finished_tokens: dict[int, bool] = {}
        self._local = world.chance(600)  # True for a local socket, False for TCP
        self._dropped_connection = ""  # ID of the connection that was silently dropped in transit
        self._last_acquire: tuple[AcquireLease, RequestKey] | None = None
        self._to_resend: list[Callable[[Any], None]] = []  # callbacks of operations to resend on the next stream
        self._postponed: deque[Callable[[], None]] | None = None  # actions postponed while the process is frozen

    # ---- lifecycle

    def start(self) -> None:
        self._world.crash_listeners.append(self._on_host_crashed)
        self._after(self._world.between(0, 2 * SECOND), self._begin)

    def _begin(self) -> None:
        if self._world.calm:
            return
        self._life += 1
        self._run(self._live(), self._life)

    def _run(self, script: Step, life: int, *, background: bool = False) -> None:
        """Drive the generator ``script``: start each operation that it yields, and resume it with the outcome.

        ``life`` identifies the current run of the agent's process. The process exits when the script ends. A
        ``background`` script makes the process exit only by raising ``SessionOver``.
        """

        def resume(value: Any = None) -> None:
            if life != self._life:
                return
            try:
                wait = script.send(value)
            except (StopIteration, SessionOver) as end:
                if not background or isinstance(end, SessionOver):
                    self._end_life()
                return
            answered = False

            def once(outcome: Any) -> None:
                nonlocal answered
                if not answered:
                    answered = True
                    resume(outcome)

            wait(once)

        resume()

    def _end_life(self) -> None:
        self._life += 1
        self._forget_everything()
        self._after(self._world.between(50 * MILLISECOND, 800 * MILLISECOND), self._begin)

    def _forget_everything(self) -> None:
        for lease in list(self._tokens):
            self._drop(lease)
        self._to_resend.clear()
        self._last_acquire = None
        self._checker.session_safe.pop(self._session, None)
        self._session = ""
        self._connection = ""
        self._safe_until_us = 0

    def _live(self) -> Step:
        yield from self._open()
        for _ in range(self._world.between(2, 12)):
            if self._world.calm:
                break
            yield self._sleep(self._world.between(5 * MILLISECOND, 200 * MILLISECOND))
            if self._world.chance(60):
                self._crash()
                return
            yield from self._work_under_lease(LEASES[self._world.between(0, len(LEASES) - 1)])
        if self._world.chance(700):
            session = self._session
            self._forget_everything()
            yield from self._call(CloseSession(tenant=self._tenant, session=session))

    def _open(self) -> Step:
        self._ttl_ms = self._world.between(700, 2_500)
        connection = self._new_name("stream") if self._world.chance(500) else ""
        sent_us = self._clock.monotonic_us()
        result = yield from self._call(self._open_command(connection))
        if not isinstance(result, SessionOpened):
            raise SessionOver
        self._begin_session(result.session, connection, sent_us)
        self._listen()
        if connection:
            # Attach explicitly, because opening the session may not have bound it to this stream. That happens if the
            # request was a retry, or if another node answered it.
            yield from self._attach()
        self._keep_alive(self._life)
        self._drop_connection_later()

    def _drop_connection_later(self) -> None:
        life = self._life
        if not self._local and self._world.chance(500):
            self._world.after(self._world.between(0, 2 * SECOND), lambda: self._drop_connection(life))

    def _drop_connection(self, life: int) -> None:
        """Drop the connection as a NAT or load balancer does: the sidecar's end closes and the agent's stays open."""
        if (
            life == self._life
            and self._connection
            and self._dropped_connection != self._connection
            and not self._world.calm
        ):
            self._world.reach("connection forgotten on the way")
            self._dropped_connection = self._connection
            self._end_stream(self._sidecar_host, self._session, self._connection)

    def _open_command(self, connection: str, labels: tuple[tuple[str, str], ...] = ()) -> OpenSession:
        return OpenSession(
            tenant=self._tenant,
            suffix=f"{self._world.between(0, 1 << 40):x}",
            agent=self.name,
            labels=labels,
            ttl_ms=self._ttl_ms,
            disconnect_grace_ms=_GRACE_MS,
            connection=connection,
            node=self._sidecar_host.name if connection else "",
        )

    def _begin_session(self, session: str, connection: str, sent_us: int) -> None:
        self._session = session
        self._connection = connection
        self._generation = 1 if connection else 0
        self._operations = 0
        self._trust_from(sent_us)
        self._checker.session_safe[self._session] = self._safe_until_virtual_us

    def _work_under_lease(self, lease: str) -> Step:
        token = yield from self._acquire(lease)
        if not token:
            return
        for _ in range(self._world.between(0, 3)):
            yield from self._record_something(lease, token)
            yield self._sleep(self._world.between(1 * MILLISECOND, 150 * MILLISECOND))
        if lease not in self._tokens or self._world.chance(150):
            # Skip the release if the lease is already lost. Sometimes skip it anyway, to test that the end of the
            # session frees the lease.
            return
        self._drop(lease)
        other = self._another_session()
        if other and self._world.chance(200):
            command = TransferLease(tenant=TENANT, name=lease, token=token, to_session=other, session=self._session)
            result = yield from self._call(command)
            if isinstance(result, LeaseTransferred):
                self._world.reach("lease transferred")
                return
        yield from self._call(ReleaseLease(tenant=TENANT, name=lease, token=token, session=self._session))
        if self._is_stubborn():
            yield from self._record_something(lease, token)
        if self._is_stubborn():
            yield from self._repeat_acquire()

    def _acquire(self, lease: str) -> Step:
        """Acquire a lease, and return its fencing token, or 0 on failure.

        All retries use the same request key. If the agent stops waiting while it uses a stream, it resends the request
        and marks it as cancelled.
        """
        world = self._world
        key = self._new_key()
        wait_ms = world.between(100, 3_000) if world.chance(500) else 0
        command = AcquireLease(
            tenant=TENANT, name=lease, session=self._session, wait_ms=wait_ms,
            lock_delay_ms=0 if world.chance(800) else 200,
        )  # fmt: skip
        self._last_acquire = None if key.origin else (command, key)
        request_number = self._record_request(command)
        gives_up_us = world.now_us + world.between(1 * MILLISECOND, 3_500 * MILLISECOND)
        for attempt in range(8):
            given_up = world.now_us >= gives_up_us
            if given_up and not key.origin:
                break  # Only a stream can resend an acquire as cancelled. A unary caller that has given up just stops.
            outcome = yield self._send_acquire(
                replace(command, waiter=self._new_name("waiter")), key, gives_up_us, given_up=given_up
            )
            if isinstance(outcome, Result) and not is_expired(outcome):
                self._record_response(request_number, outcome, first_try=attempt == 0)
                if world.now_us >= gives_up_us:
                    yield from self._undo(lease, outcome)
                    return 0
                if isinstance(outcome, LeaseGranted) and self._is_session_valid():
                    self._hold(lease, outcome.token)
                    return outcome.token
                return 0
            if not self._session:
                return 0
            yield self._sleep(world.between(1 * MILLISECOND, 100 * MILLISECOND))
        return 0

    def _repeat_acquire(self) -> Step:
        """Resend the last acquire as if its response had been lost. The agent has since released that lease."""
        if self._last_acquire is None or not self._session:
            return
        command, key = self._last_acquire
        again = replace(command, waiter=self._new_name("waiter"))
        outcome = yield self._send_acquire(again, key, self._world.now_us + SECOND, given_up=False)
        self._world.reach("acquire repeated after the lease was given back")
        yield from self._undo(command.name, outcome)

    def _undo(self, lease: str, outcome: object) -> Step:
        """Release a lease that was granted after the agent had stopped waiting for it."""
        self._world.reach("acquire given up")
        if isinstance(outcome, LeaseGranted) and not outcome.already_held:
            command = ReleaseLease(tenant=TENANT, name=lease, token=outcome.token, session=self._session)
            yield from self._call(command)

    def _send_acquire(self, command: AcquireLease, key: RequestKey, gives_up_us: int, *, given_up: bool) -> Wait:
        """Return a ``Wait`` that sends the acquire once. The wait also ends if the stream is replaced."""
        world = self._world
        sidecar_host = self._sidecar_host
        connection = self._connection
        timeout_ms = command.wait_ms + CALL_TIMEOUT_MS
        undo: list[Callable[[], None]] = []
        unwanted = False
        over = False

        def sidecar_call(process: CoreProcess, done: Callable[[Any], None]) -> None:
            give_up = process.services.acquire(command, key, timeout_ms, connection, done, given_up=given_up)
            undo.append(give_up)
            if unwanted:
                give_up()

        def on_timeout() -> None:
            nonlocal unwanted
            unwanted = not over
            if unwanted and undo and self._dropped_connection != (connection or None):
                world.after(world.between(*_LOCAL_US), lambda: sidecar_host.run(life, undo[0]))
            if unwanted and connection and connection == self._connection and world.chance(200):
                # Sometimes the agent blames its sidecar for the long wait, and switches to another one.
                self._switch_sidecar()

        def start(resume: Callable[[Any], None]) -> None:
            def on_response(outcome: Any) -> None:
                nonlocal over
                over = True
                resume(outcome)

            if connection:
                self._to_resend.append(on_response)
            if not given_up:
                world.after(gives_up_us - world.now_us, on_timeout)
                # A unary call ends when the caller gives up. On a stream, the agent still waits for a response.
                if not connection:
                    world.after(gives_up_us - world.now_us, lambda: resume(None))
            self._send(sidecar_host, sidecar_call, timeout_ms, on_response)

        life = sidecar_host.life
        return start

    def _record_something(self, lease: str, token: int) -> Step:
        key = f"{lease}-{self._world.documents.get(lease, 0)}"
        begin = BeginRecord(
            tenant=TENANT, key=key, session=self._session, fingerprint=b"f",
            owner_loss=OwnerLoss.RETRY if self._world.chance(700) else OwnerLoss.UNKNOWN,
            fence_lease=lease, fence_token=token,
        )  # fmt: skip
        begun = yield from self._call(begin)
        if not isinstance(begun, RecordBegun):
            return
        if begun.outcome is BeginOutcome.COMPLETED:
            self._checker.on_record_completed(self.name, key, begun.result)
            self._next_document(lease, key)
        elif begun.outcome is BeginOutcome.UNKNOWN:
            resolution = Resolution.RETRY if self._world.chance(500) else Resolution.FORGET
            if key not in self._checker.completed_results:
                resolve = ResolveRecord(
                    tenant=TENANT, key=key, attempt=begun.attempt, resolution=resolution, actor=self.name, reason="sim"
                )
                yield from self._call(resolve)
        elif begun.outcome is BeginOutcome.NEW:
            if self._is_stubborn():
                self._complete_late(key, begun.attempt)
                raise SessionOver
            yield self._sleep(self._world.between(1 * MILLISECOND, 100 * MILLISECOND))
            yield from self._finish_record(lease, key, begun.attempt)

    def _finish_record(self, lease: str, key: str, attempt: int) -> Step:
        if self._world.chance(100):
            yield from self._call(
                FailRecord(tenant=TENANT, key=key, session=self._session, attempt=attempt, retryable=True, error="sim")
            )
            return
        result = f"{self.name} {attempt}".encode()
        complete = CompleteRecord(tenant=TENANT, key=key, session=self._session, attempt=attempt, result=result)
        completed = yield from self._call(complete)
        if isinstance(completed, RecordCompleted):
            self._checker.on_record_completed(self.name, key, result)
            self._next_document(lease, key)

    def _is_stubborn(self) -> bool:
        per_thousand = self._world.shape.stubborn_per_thousand
        return per_thousand > 0 and self._world.chance(per_thousand)

    def _complete_late(self, key: str, attempt: int) -> None:
        """Simulate a process that freezes, is replaced, and completes its record when it wakes up much later."""
        self._world.reach("completed after a long stop")
        name = RequestKey(tenant=self._tenant, origin="", name=self._new_name("late"))
        command = CompleteRecord(tenant=TENANT, key=key, session=self._session, attempt=attempt, result=b"late")
        self._record_request(command)
        sidecar_host = self._any_host()
        stopped_us = self._world.between(self._ttl_ms, 2 * self._ttl_ms) * MILLISECOND
        self._after(stopped_us, lambda: self._send_command(sidecar_host, command, name)(lambda _: None))

    def _next_document(self, lease: str, key: str) -> None:
        number = self._world.documents.get(lease, 0)
        if key == f"{lease}-{number}":
            self._world.documents[lease] = number + 1

    # ---- validity of the session and its leases

    def _margin_us(self) -> int:
        return max(self._ttl_ms * 10, 5 * MILLISECOND)

    def _trust_from(self, sent_us: int) -> None:
        self._world.detail(self.name, f"its session {self._session} is confirmed")
        self._safe_until_us = max(self._safe_until_us, sent_us + self._ttl_ms * MILLISECOND - self._margin_us())
        self._update_beliefs()
        life = self._life
        delay_us = self._clock.until_us(self._safe_until_us / 1_000_000)
        self._after(delay_us, lambda: self._lapse(life))

    def _safe_until_virtual_us(self) -> int:
        left_us = self._safe_until_us - self._clock.monotonic_us()
        return self._world.now_us + left_us * 1_000_000 // (1_000_000 + self._clock.rate_ppm)

    def _is_session_valid(self) -> bool:
        return bool(self._session) and self._clock.monotonic_us() < self._safe_until_us

    def _lapse(self, life: int) -> None:
        """Drop everything that the agent holds if ``safe_until`` has passed without a confirmed renewal."""
        if life == self._life and self._session and not self._is_session_valid():
            self._lose_everything()

    def _lose_everything(self) -> None:
        if self._tokens:
            self._world.reach("lease lost by its holder's own clock")
        for lease in list(self._tokens):
            self._drop(lease)

    def _update_beliefs(self) -> None:
        until_us = self._safe_until_virtual_us()
        for lease, token in self._tokens.items():
            self._checker.believe(lease, Belief(self.name, token, until_us))

    def _hold(self, lease: str, token: int) -> None:
        if token in self._finished_tokens or not self._is_session_valid():
            return
        self._tokens[lease] = token
        self._checker.believe(lease, Belief(self.name, token, self._safe_until_virtual_us()))

    def _drop(self, lease: str) -> None:
        token = self._tokens.pop(lease, None)
        if token is not None:
            self._finished_tokens[token] = True
            self._checker.disbelieve(lease, self.name)

    # ---- keepalives and reconnection

    def _keep_alive(self, life: int) -> None:
        def again(delay_us: int) -> None:
            self._after(delay_us, lambda: self._keep_alive(life))

        if life != self._life or not self._session:
            return
        sent_us = self._clock.monotonic_us()
        session = self._session
        connection = self._connection
        sidecar_host = self._sidecar_host

        def on_response(outcome: Any) -> None:
            if life != self._life or session != self._session:
                return
            if isinstance(outcome, SessionsRenewed) and not outcome.superseded:
                if self._connection == connection:
                    self._trust_if_not_lapsed(sent_us)
                again(self._keepalive_us())
            elif isinstance(outcome, Rejected):
                self._end_life()
            else:
                if sidecar_host is self._sidecar_host and not isinstance(outcome, SessionsRenewed):
                    self._switch_sidecar()
                elif isinstance(outcome, SessionsRenewed) and connection == self._connection:
                    self._spawn_attach()
                again(self._ttl_ms * MILLISECOND // 10)

        timeout_ms = max(self._ttl_ms // 5, 50)
        self._send(
            sidecar_host,
            lambda process, done: process.renew(session, connection, timeout_ms, done),
            timeout_ms,
            on_response,
        )

    def _trust_if_not_lapsed(self, sent_us: int) -> None:
        if not self._is_session_valid():
            for lease in list(self._tokens):
                self._drop(lease)
        self._trust_from(sent_us)

    def _keepalive_us(self) -> int:
        return self._ttl_ms * MILLISECOND // 3

    def _switch_sidecar(self) -> None:
        """Switch to another sidecar because the current one does not respond.

        When a stream closes, the cluster may end the session after the disconnect grace period. So the agent also moves
        ``safe_until`` to just before the end of that period.
        """
        old = self._sidecar_host
        connection = self._connection
        others = [host for host in self._world.hosts.values() if host is not old]
        if others:
            self._sidecar_host = others[self._world.between(0, len(others) - 1)]
        if not connection:
            self._listen()
            return
        grace_us = self._clock.monotonic_us() + _GRACE_MS * MILLISECOND - self._margin_us()
        self._safe_until_us = min(self._safe_until_us, grace_us)
        self._update_beliefs()
        life = self._life
        self._after(self._clock.until_us(self._safe_until_us / 1_000_000), lambda: self._lapse(life))
        session = self._session
        self._end_stream(old, session, connection)
        self._spawn_attach()

    def _end_stream(self, host: Host, session: str, connection: str) -> None:
        """Notify the sidecar that the stream has ended, so that it runs the product's detach logic."""

        def on_stream_ended() -> None:
            process = host.process
            if isinstance(process, CoreProcess):
                process.listeners.pop(session, None)
                process.services.stream_ended(session, connection, agent_knows=self._local)

        life = host.life
        self._world.after(self._world.between(*_LOCAL_US), lambda: host.run(life, on_stream_ended))

    def _spawn_attach(self) -> None:
        """Attach the session to a new connection, concurrently with the main script."""
        command = self._attach_command()
        self._listen()
        life = self._life
        connection = self._connection
        sidecar_host = self._sidecar_host
        sent_us = self._clock.monotonic_us()

        def on_response(outcome: Any) -> None:
            if life != self._life or connection != self._connection:
                return
            if isinstance(outcome, SessionAttached):
                self._world.reach("session attached again")
                self._trust_if_not_lapsed(sent_us)
            elif isinstance(outcome, Rejected) and not is_expired(outcome):
                self._end_life()

        self._send(sidecar_host, self._make_attach_call(command), CALL_TIMEOUT_MS, on_response)

    def _make_attach_call(self, command: AttachSession) -> SidecarCall:
        return lambda process, done: process.submit(command, None, CALL_TIMEOUT_MS, done)

    def _attach_command(self) -> AttachSession:
        """Build the command that attaches the session to a new stream.

        The command has a higher generation number, so a delayed attach for an older stream cannot
        replace the new stream.
        """
        self._connection = self._new_name("stream")
        self._generation += 1
        to_resend = self._to_resend
        self._to_resend = []
        for done in to_resend:
            self._after(0, partial(done, None))
        return AttachSession(
            tenant=self._tenant,
            session=self._session,
            connection=self._connection,
            node=self._sidecar_host.name,
            generation=self._generation,
        )

    def _attach(self) -> Step:
        sent_us = self._clock.monotonic_us()
        command = self._attach_command()
        connection = self._connection
        result = yield from self._call(command, idempotent=True)
        if isinstance(result, SessionAttached) and connection == self._connection:
            self._trust_if_not_lapsed(sent_us)

    def _listen(self) -> None:
        """Subscribe to this session's events at the agent's current sidecar."""
        session = self._session
        sidecar_host = self._sidecar_host
        life = self._life

        def forward_event(event: Event | None) -> None:
            self._after(self._world.between(*_LOCAL_US), lambda: self._on_event(life, session, event))

        def register() -> None:
            if isinstance(sidecar_host.process, CoreProcess):
                sidecar_host.process.listeners[session] = forward_event

        host_life = sidecar_host.life
        self._world.after(self._world.between(*_LOCAL_US), lambda: sidecar_host.run(host_life, register))

    def _on_event(self, life: int, session: str, event: Event | None) -> None:
        if life != self._life or session != self._session or event is None:
            return
        given = event.kind is Kind.LEASE_GRANTED and event.cause == "transfer" and not event.waiter
        if given and event.token not in self._finished_tokens:
            self._world.reach("lease received by transfer")
            self._hold(event.subject, event.token)

    def _on_host_crashed(self, host: Host) -> None:
        """Reconnect if the crashed host ran this agent's sidecar. ``safe_until`` does not change."""
        if host is not self._sidecar_host:
            return
        life = self._life

        def notice() -> None:
            if life == self._life and host is self._sidecar_host:
                self._sidecar_host = self._any_host()
                if self._session:
                    self._listen()
                    if self._connection:
                        self._spawn_attach()

        self._after(self._world.between(*_LOCAL_US), notice)

    def _crash(self) -> None:
        """Simulate a crash of the agent's process. Its sidecar sees the stream break."""
        self._world.reach("agent crashed")
        session = self._session
        connection = self._connection
        sidecar_host = self._sidecar_host
        if connection:
            self._end_stream(sidecar_host, session, connection)

    # ---- calls

    def _call(
        self, command: Command | Callable[[], Command], *, key: RequestKey | None = None, idempotent: bool = False
    ) -> Step:
        """Send a command, and retry it with the same request key until its outcome is certain.

        Return the result, or None if the agent gives up. Set ``idempotent`` for a command that is safe to repeat
        without a request key.
        """
        if key is None and not idempotent:
            key = self._new_key()
        only_definite = True
        for attempt in range(8):
            built = command if isinstance(command, Command) else command()
            sidecar_host = self._sidecar_host
            if attempt == 0:
                request_number = self._record_request(built)
            outcome = yield self._send_command(sidecar_host, built, key)
            if isinstance(outcome, Result) and not is_expired(outcome):
                self._record_response(request_number, outcome, first_try=attempt == 0)
                return outcome
            only_definite = only_definite and _is_definite(outcome)
            if only_definite and key is not None and self._world.chance(300):
                self._checker.on_definite_failure(self.name, key)
                self._world.reach("gave up after a definite failure")
                return None
            if attempt > 0 and self._world.chance(300):
                self._try_another_sidecar()
            yield self._sleep(self._world.between(10 * MILLISECOND, 300 * MILLISECOND))
        return None

    def _record_request(self, command: Command) -> int:
        if self._checker.linearizability is None:
            return -1
        self._last_request = self._checker.linearizability.on_request(self.name, self._sidecar_host.name, command)
        return self._last_request

    def _record_response(self, request_number: int, outcome: object, *, first_try: bool) -> None:
        if self._checker.linearizability is not None:
            self._checker.linearizability.on_response(request_number, outcome, first_try=first_try)

    def _try_another_sidecar(self) -> None:
        self._sidecar_host = self._any_host()
        if self._session:
            self._listen()

    def _new_key(self) -> RequestKey:
        """Return a new request key.

        On a stream, the key is a sequence number, and it also acknowledges the responses to all earlier requests.
        """
        if not self._connection:
            return RequestKey(tenant=self._tenant, origin="", name=self._new_name("request"))
        self._operations += 1
        return RequestKey(
            tenant=self._tenant,
            origin=self._session,
            name="",
            sequence=self._operations,
            acknowledged=self._operations - 1,
        )

    def _send_command(self, sidecar_host: Host, command: Command, key: RequestKey | None) -> Wait:
        def sidecar_call(process: CoreProcess, answer: Callable[[Any], None]) -> None:
            process.submit(command, key, CALL_TIMEOUT_MS, answer)

        return lambda done: self._send(sidecar_host, sidecar_call, CALL_TIMEOUT_MS, done)

    def _send(
        self,
        host: Host,
        sidecar_call: SidecarCall,
        timeout_ms: int,
        done: Callable[[Any], None],
    ) -> None:
        """Run ``sidecar_call`` on the host's sidecar and pass the response to ``done``. Pass None after a timeout."""
        world = self._world
        connection = self._connection
        answered = False

        def answer(outcome: Any) -> None:
            nonlocal answered
            if not answered:
                answered = True
                done(outcome)

        def arrive() -> None:
            process = host.process
            if isinstance(process, CoreProcess):
                sidecar_call(process, send_response)

        def send_response(outcome: Any) -> None:
            if not connection or connection != self._dropped_connection:
                self._arrive(lambda: answer(outcome))

        self._after(timeout_ms * MILLISECOND + 50 * MILLISECOND, lambda: answer(None))
        if host.state is HostState.DOWN or (connection and connection == self._dropped_connection):
            return
        life = host.life
        world.after(world.between(*_LOCAL_US), lambda: host.run(life, arrive))

    def _arrive(self, action: Callable[[], None]) -> None:
        """Run ``action`` when a message that the sidecar sends now would reach the agent."""
        self._after(self._world.between(*_LOCAL_US), action)

    # ---- helpers

    def _after(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run ``action`` after ``delay_us``. If the process is frozen at that time, run it when the process resumes."""

        def act() -> None:
            if self._postponed is None:
                action()
            else:
                self._postponed.append(action)

        self._world.after(delay_us, act)

    def _freeze_for(self, delay_us: int) -> None:
        """Freeze the process, as SIGSTOP or a paused VM does. Its clock keeps running and its connections stay open."""
        postponed = self._postponed = deque()

        def thaw() -> None:
            self._postponed = None
            for action in postponed:
                self._after(0, action)

        self._world.after(delay_us, thaw)

    def _sleep(self, delay_us: int) -> Wait:
        return lambda done: self._after(delay_us, lambda: done(None))

    def _new_name(self, what: str) -> str:
        self._names += 1
        return f"{self.name}-{what}-{self._names}"

    def _any_host(self) -> Host:
        hosts = list(self._world.hosts.values())
        return hosts[self._world.between(0, len(hosts) - 1)]

    def _another_session(self) -> str:
        sessions = [session for session in self._checker.session_safe if session != self._session]
        return sessions[self._world.between(0, len(sessions) - 1)] if sessions else ""


class Reader:
    """Makes linearizable reads at random nodes.

    It checks that no read returns an older revision than one that was already known when the read started.
    """

    def __init__(self, world: World) -> None:
        self._world = world

    def start(self) -> None:
        self._world.after(self._world.between(5 * MILLISECOND, 100 * MILLISECOND), self._read)

    def _read(self) -> None:
        world = self._world
        if world.calm:
            return
        hosts = list(world.hosts.values())
        host = hosts[world.between(0, len(hosts) - 1)]
        floor = world.checkers.read_floor()

        def on_read(saw: int | None) -> None:
            if saw is not None:
                world.checkers.read_answered(host.name, floor, saw)

        if host.running:
            host.enter(lambda: host.process.read(on_read) if host.process else None)
        self.start()


def populate(world: World, checker: HistoryChecker) -> None:
    for number in range(world.shape.clients + world.shape.agents):
        Agent(world, checker, f"a{number + 1}").start()
    Reader(world).start()
