"""Simulated agents that run jobs.

A worker either receives runs over its stream or polls for them. It follows the rules of the real client. It acts on a
run only while its session is valid by its own clock. After an interrupt, it acts only until the grace period ends. Some
workers also stop when they have had no recent update about kill switches. A run ends only when all work that its
handler started has ended.

Workers suffer the usual problems of agents: they block their event loop, freeze, are redeployed during a run, and leave
background work running. Some also act like broken agents: they hang, ignore interrupts, or crash during a run.

``SidecarStream`` is the sidecar's end of the stream. The product's ``RunFeed`` decides which runs to send, and in which
order. Messages may be lost, but are never reordered.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace
from tenure.v1 import job_pb2, session_pb2

from chaos.sim.actors.agents import Agent, SessionOver, SidecarCall, Step, Wait
from chaos.sim.checkers.jobs import PARTS, STALENESS_US, JobKey, RunBelief
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, World
from sidecar.config.settings import Settings
from sidecar.core.commands import (
    AcknowledgeInterrupt,
    ActionRequest,
    AttachSession,
    BeginRecord,
    CheckpointRun,
    ClaimRun,
    CloseSession,
    Command,
    CompleteRecord,
    CompleteRun,
    DelaySource,
    DeliverRun,
    ExtendAllowance,
    FailRecord,
    FailRun,
    OwnerLoss,
    Placement,
    RequestKey,
    SaveStep,
    ServeJobs,
)
from sidecar.core.kernel.costs import NOTHING, Cost
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.field_bounds import RETENTION_MIN_MS
from sidecar.core.kernel.results import (
    AllowanceExtended,
    BeginOutcome,
    Done,
    RecordBegun,
    RecordCompleted,
    Rejected,
    RunClaimed,
    SessionAttached,
    SessionOpened,
)
from sidecar.proposer import Failed
from sidecar.services.sessions.run_feed import RunFeed
from sidecar.services.sessions.stream import RUN_EVENTS
from sidecar.services.translate.job_views import Views

_CALL_TIMEOUT_MS = 1_500
_SETTINGS = Settings()
_UNSENT_MAX = 3  # maximum number of buffered messages to the agent; further messages wait in ``RunFeed``

Push = session_pb2.Push | session_pb2.Attached


class SidecarStream:
    """The sidecar's end of a worker's stream."""

    def __init__(self, process: CoreProcess, session: str, connection: str, send: Callable[[Push], None]) -> None:
        """Create the stream.

        ``send`` buffers a message for the agent. The caller must report when that message has left the buffer.
        """
        self._machine = process.machine
        self._session = session
        self._connection = connection
        self._send = send
        self._unsent = 0
        proposer = SimpleNamespace(machine=process.machine, cluster_now_ms=process.proposer.cluster_now_ms)
        runtime = SimpleNamespace(clock=process.clock, proposer=proposer, settings=_SETTINGS, spans=None)
        self._views = Views(cast(Any, runtime))
        self._process = process
        self._feed = RunFeed(
            self._machine, self._views, session, self._push, lambda: self._unsent < _UNSENT_MAX, self._deliver
        )

    def build_attached(self) -> session_pb2.Attached:
        return session_pb2.Attached(runs=self._feed.list_attached_runs())

    def get_claimed_run(self, run: str) -> job_pb2.Run | None:
        row = self._machine.run(run)
        return None if row is None else self._views.run(row)

    def on_event(self, event: Event | None) -> None:
        if event is None or event.kind is Kind.SESSION_ATTACHED:
            row = self._machine.session(self._session)
            if row is None:
                self._send(session_pb2.Push(session_lost=session_pb2.SessionLost(cause="expired")))
            elif event is None and row.connection == self._connection:
                self._feed.on_gap()
        elif event.kind in RUN_EVENTS:
            self._feed.on_event(event)
        elif event.kind in (Kind.SESSION_EXPIRED, Kind.SESSION_CLOSED):
            self._send(session_pb2.Push(session_lost=session_pb2.SessionLost(cause="expired")))

    def _deliver(self, command: DeliverRun, then: Callable[[], None]) -> None:
        """Propose the ``DeliverRun`` command once, without retrying.

        If the proposal times out, another agent gets the run when this session ends.
        """
        self._process.submit(
            command, None, _CALL_TIMEOUT_MS, lambda outcome: then() if isinstance(outcome, Done) else None
        )

    def _push(self, push: session_pb2.Push) -> None:
        self._unsent += 1
        self._send(push)

    def on_sent(self) -> None:
        self._unsent -= 1
        self._feed.send()


@dataclass
class Work:
    """A worker's local state for one run."""

    run: job_pb2.Run
    claimed: bool  # True if the run was claimed by polling, False if it arrived over the stream
    cause: str = ""  # cause of the interrupt; empty if the run was not interrupted
    until_us: int = 0  # end of the interrupt's grace period, on the agent's clock
    grace_us: int = 0
    ignores_interrupt: bool = False  # the handler ignores an interrupt until the grace period ends
    stopped: bool = False  # the worker is shutting down
    background_running: bool = False  # background work that the handler started is still running
    failed: bool = False  # the handler's background work has failed
    dropped: bool = False  # the worker has stopped working on the run
    spent: Cost | None = None
    granted: Cost = NOTHING  # the larger budget allowance that the run was granted after it started
    needed: Cost = NOTHING  # the budget allowance that the run requested but did not get
    wake: list[Callable[[Any], None]] = field(default_factory=list)

    @property
    def key(self) -> JobKey:
        return (self.run.tenant, self.run.job)


class Worker(Agent):
    def __init__(self, world: World, checker: HistoryChecker, name: str, tenant: str, jobs: tuple[str, ...]) -> None:
        assert checker.jobs is not None
        self._own_sidecar: Host | None = None
        super().__init__(world, checker, name, tenant)
        self._jobs = jobs
        self._job_checker = checker.jobs
        # Half of the workers use only the sidecar in their own pod. The others know the addresses of all sidecars.
        self._own_sidecar = self._sidecar_host if world.chance(500) else None
        self._local = self._local or self._own_sidecar is not None
        self._labels = (("cohort", "new" if world.chance(300) else "old"),)
        self._work: dict[str, Work] = {}
        self._finished: dict[str, None] = {}  # IDs of the runs that this worker has finished or lost
        self._unanswered: dict[int, None] = {}
        self._reporting = 0  # number of run results that the sidecar has not yet acknowledged
        # The last time, on the agent's clock, at which its information about runs and switches was known to be current.
        self._fresh_us = 0
        # True if the worker stops its runs when its information about switches is stale.
        self._checks_staleness = world.chance(500)
        self._arrival_us = 0
        self._stream: SidecarStream | None = None
        self._plain_keys = False  # chosen at each restart; if False, the worker forms keys as release 0.1.0 does
        self._follows_paths = False  # as announced with the served jobs
        self._unreported: dict[str, CompleteRecord | FailRecord] = {}  # the outcomes of effects, by key
        self.leaving = False

    # ---- lifecycle -----------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        if not self.leaving:
            self._life += 1
            self._run(self._live(), self._life)

    def _live(self) -> Step:
        world = self._world
        yield from self._open()
        slots = world.between(1, 3)
        polls = world.chance(200) and not world.shape.deploys
        self._follows_paths = False
        # Imitate a rollback of the agents: after a third of the simulation, most workers form idempotency keys as
        # release 0.1.0 does.
        if world.shape.effects and not world.shape.deploys:
            rolled_back = not polls and world.now_us > world.shape.duration_us // 3 and world.chance(700)
            self._plain_keys = not rolled_back
        elif world.shape.deploys or world.shape.budgets:
            self._plain_keys = True  # only such a worker asks for actions
        if self._unreported:
            self._run(self._report_late(), self._life, background=True)
        if not polls:
            yield from self._serve(self._jobs, slots)
        for _ in range(world.between(1, 4) if world.shape.deploys and not world.calm else world.between(3, 12)):
            if self.leaving:
                break
            yield self._sleep(world.between(100 * MILLISECOND, 1_500 * MILLISECOND))
            if world.chance(60) and not world.calm:
                self._crash()
                return
            if world.chance(60) and not world.calm:
                world.reach("agent stopped for a while")
                self._job_checker.excused[self._session] = None
                self._freeze_for(world.between(100 * MILLISECOND, 8 * SECOND))
            if polls and len(self._work) < slots:
                yield from self._poll()
            elif not polls and world.chance(100):
                served = self._jobs if world.chance(700) else self._jobs[:2]
                yield from self._serve(served, world.between(1, 3))
        yield from self._leave(polls=polls)

    def _report_late(self) -> Step:
        """Report the outcomes that earlier sessions have left, sometimes after an operator has settled them."""
        yield self._sleep(self._world.between(0, 2_500 * MILLISECOND))
        for outcome in list(self._unreported.values()):
            if self._world.chance(200):  # Otherwise the next session repeats it, as after a lost response.
                del self._unreported[outcome.key]
            result = yield from self._call(replace(outcome, session=self._session, lost_session=outcome.session))
            if isinstance(result, Rejected):
                self._world.reach(f"late outcome refused: {result.reason.name.lower()}")

    def _serve(self, jobs: tuple[str, ...], slots: int) -> Step:
        # In one life out of three, a worker with plain keys acts like a client of release 0.3.0.
        self._follows_paths = self._plain_keys and self._life % 3 != 0
        abilities = {"plain_keys": self._plain_keys, "follows_paths": self._follows_paths}
        yield from self._call(
            ServeJobs(tenant=self._tenant, session=self._session, jobs=jobs, slots=slots, **abilities)
        )

    def _leave(self, *, polls: bool) -> Step:
        """Shut down gracefully, as in a deployment: accept no new runs, wait for active runs, then stop the rest."""
        if not polls:
            yield from self._serve((), 0)
        if not self._world.shape.deploys:
            yield from self._wait_for_runs(self._world.between(0, 4 * SECOND))
        for work in list(self._work.values()):
            self._world.reach("run ended by a deployment")
            work.stopped = True
            self._wake(work)
        yield from self._wait_for_runs(2 * SECOND)
        session = self._session
        self._job_checker.excused[session] = None
        self._forget_everything()
        yield from self._call(CloseSession(tenant=self._tenant, session=session))

    def _wait_for_runs(self, longest_us: int) -> Step:
        for _ in range(longest_us // (100 * MILLISECOND)):
            if not (self._work or self._reporting):
                return
            yield self._sleep(100 * MILLISECOND)

    def _open(self) -> Step:
        self._ttl_ms = self._world.between(900, 6_000)
        connection = self._new_name("stream")
        sent_us = self._clock.monotonic_us()
        # Forget the previous stream. ``_new_key`` then gives the request below the key of a unary call instead of a
        # stream's sequence number, which is valid only within a session.
        self._connection = ""
        result = yield from self._call(self._open_command(connection, self._labels))
        if not isinstance(result, SessionOpened):
            raise SessionOver
        self._unanswered.clear()
        self._begin_session(result.session, connection, sent_us)
        yield from self._connect()
        self._keep_alive(self._life)
        self._drop_connection_later()

    def _connect(self) -> Step:
        for _ in range(8):
            sent_us = self._clock.monotonic_us()
            command = self._attach_command()
            outcome = yield self._attach_once(command)
            if isinstance(outcome, SessionAttached) and command.connection == self._connection:
                self._trust_if_not_lapsed(sent_us)
                return
            if isinstance(outcome, Rejected):
                break
            yield self._sleep(self._world.between(10 * MILLISECOND, 200 * MILLISECOND))
            self._sidecar_host = self._any_host()
        raise SessionOver

    def _attach_once(self, command: AttachSession) -> Wait:
        return lambda done: self._send(self._sidecar_host, self._make_attach_call(command), _CALL_TIMEOUT_MS, done)

    def _poll(self) -> Step:
        claimed: list[job_pb2.Run | None] = []
        command = ClaimRun(tenant=self._tenant, session=self._session, jobs=self._jobs)
        result = yield from self._call(command)
        if not isinstance(result, RunClaimed) or not result.run:
            return
        stream = self._stream
        sidecar_host = self._sidecar_host

        def read_run(process: CoreProcess, done: Callable[[Any], None]) -> None:
            if stream is not None and process.listeners.get(self._session) == stream.on_event:
                claimed.append(stream.get_claimed_run(result.run))
            done(None)

        yield lambda done: self._send(sidecar_host, read_run, _CALL_TIMEOUT_MS, done)
        if claimed and claimed[0] is not None:
            self._start_work(claimed[0], claimed=True)

    # ---- the stream ----------------------------------------------------------------------------------------------

    def _listen(self) -> None:
        """Do nothing. A worker receives events over its stream as soon as it has attached."""

    def _make_attach_call(self, command: AttachSession) -> SidecarCall:
        life = self._life
        connection = command.connection

        def receive(push: Push, stream: list[SidecarStream]) -> None:
            def arrive() -> None:
                if life == self._life and connection == self._connection:
                    self._on_push(push)

            def leave() -> None:
                if stream and isinstance(push, session_pb2.Push) and not push.HasField("session_lost"):
                    stream[0].on_sent()

            self._world.after(self._world.between(50, 20_000), leave)
            self._arrive(arrive)

        def sidecar_call(process: CoreProcess, done: Callable[[Any], None]) -> None:
            def on_response(outcome: Any) -> None:
                row = process.machine.session(command.session)
                if isinstance(outcome, SessionAttached) and row is not None and row.connection == connection:
                    made: list[SidecarStream] = []
                    made.append(SidecarStream(process, command.session, connection, lambda push: receive(push, made)))
                    process.listeners[command.session] = made[0].on_event
                    self._stream = made[0]
                    done(outcome)
                    receive(made[0].build_attached(), made)
                elif isinstance(outcome, SessionAttached):
                    done(None)  # another connection has taken over the session in the meantime
                else:
                    done(outcome)

            process.submit(command, None, _CALL_TIMEOUT_MS, on_response)

        return sidecar_call

    def _arrive(self, action: Callable[[], None]) -> None:
        """Deliver a message from the sidecar, in the order in which messages were sent."""
        now_us = self._world.now_us
        connection = self._connection
        self._arrival_us = max(self._arrival_us, now_us + self._world.between(100, 3_000))

        def arrive() -> None:
            if connection == self._connection:
                action()

        self._after(self._arrival_us - now_us, arrive)

    def _on_push(self, push: Push) -> None:
        if not self._session:
            return
        if isinstance(push, session_pb2.Attached):
            self._compare_runs(list(push.runs))
        elif push.HasField("run_assigned"):
            self._start_work(push.run_assigned.run)
        elif push.HasField("run_interrupted"):
            interrupt = push.run_interrupted
            self._on_interrupted(interrupt.run_id, interrupt.cause, interrupt.grace_ms)
        elif push.HasField("share_changed"):
            self._on_share(push.share_changed.run_id, push.share_changed.share)
        elif push.HasField("run_lost"):
            self._world.reach("run lost by its holder")
            self._stop_work(push.run_lost.run_id)
        elif push.HasField("session_lost"):
            self._end_life()

    def _on_share(self, run: str, share: job_pb2.Share) -> None:
        work = self._work.get(run)
        if work is not None and share.version > work.run.share.version:
            self._world.reach("changed allowance received")
            work.run.share.CopyFrom(share)
            work.granted = NOTHING

    def _compare_runs(self, runs: list[job_pb2.Run]) -> None:
        """Reconcile the worker's runs with the list of runs that a new stream reports for the session."""
        alive = {run.run_id: run for run in runs}
        for name, work in list(self._work.items()):
            if name not in alive and work.claimed:
                # Stop working on a run that was claimed by polling and is not listed. The run may still be active,
                # because the claim may be newer than the list, so its result can still be reported.
                self._abandon(work)
            elif name not in alive:
                self._world.reach("run lost while the stream was broken")
                self._stop_work(name)
        for run in runs:
            if run.job:
                self._start_work(run)
                self._on_share(run.run_id, run.share)
            if run.interrupted:
                self._on_interrupted(run.run_id, run.interrupt_cause, run.remaining_ms)

    def _any_host(self) -> Host:
        return self._own_sidecar or super()._any_host()

    def _switch_sidecar(self) -> None:
        if self._own_sidecar is None:
            super()._switch_sidecar()

    def _try_another_sidecar(self) -> None:
        self._switch_sidecar()

    def _keepalive_us(self) -> int:
        return min(super()._keepalive_us(), STALENESS_US // 4)

    # ---- validity of the session and the switch state ------------------------------------------------------------

    def _trust_from(self, sent_us: int) -> None:
        self._fresh_us = max(self._fresh_us, sent_us)
        super()._trust_from(sent_us)
        life = self._life
        delay_us = self._clock.until_us((self._fresh_us + STALENESS_US) / 1_000_000)
        self._after(delay_us, lambda: self._check_freshness(life))

    def _trust_if_not_lapsed(self, sent_us: int) -> None:
        if not self._is_session_valid():
            self._lose_everything()
        super()._trust_if_not_lapsed(sent_us)

    def _is_fresh(self) -> bool:
        return not self._checks_staleness or self._clock.monotonic_us() < self._fresh_us + STALENESS_US

    def _check_freshness(self, life: int) -> None:
        """Stop working on all runs if the worker's switch state has become stale."""
        if life == self._life and self._session and not self._is_fresh() and self._work:
            self._world.reach("work stopped because nothing is known of switches")
            for name in list(self._work):
                self._abandon(self._work[name])

    def _lose_everything(self) -> None:
        super()._lose_everything()
        for name in list(self._work):
            self._world.reach("run lost by its holder's own clock")
            self._stop_work(name)

    def _forget_everything(self) -> None:
        for name in list(self._work):
            self._stop_work(name)
        self._finished.clear()
        self._fresh_us = 0
        self._reporting = 0
        super()._forget_everything()

    def _drop_connection(self, life: int) -> None:
        self._job_checker.excused[self._session] = None
        super()._drop_connection(life)

    def _crash(self) -> None:
        self._job_checker.excused[self._session] = None
        if self._work:
            self._world.reach("agent crashed in the middle of a run")
        super()._crash()

    # ---- runs ----------------------------------------------------------------------------------------------------

    def _start_work(self, run: job_pb2.Run, *, claimed: bool = False) -> None:
        if (
            run.run_id in self._work
            or run.run_id in self._finished
            or not self._is_session_valid()
            or not self._is_fresh()
        ):
            return
        if not self._job_checker.check_run_exists(self.name, run.run_id, run.token):
            return
        work = self._work[run.run_id] = Work(run, claimed, ignores_interrupt=self._world.chance(250))
        self._job_checker.check_checkpoint(self.name, run.run_id, run.checkpoint)
        self._job_checker.accepted.check_inputs(self.name, run.run_id, run.idempotency_key, run.payload)
        self._job_checker.believe(work.key, run.run_id, RunBelief(self.name, run.token, self._safe_until_virtual_us))
        self._run(self._execute(work), self._life, background=True)

    def _on_interrupted(self, name: str, cause: str, grace_ms: int) -> None:
        work = self._work.get(name)
        if work is not None and not work.cause:
            work.cause = cause
            work.grace_us = grace_ms * MILLISECOND
            work.until_us = self._clock.monotonic_us() + work.grace_us
            life = self._life
            self._after(self._clock.until_us(work.until_us / 1_000_000), lambda: self._on_grace_expired(work, life))
            self._wake(work)

    def _on_grace_expired(self, work: Work, life: int) -> None:
        if life == self._life:
            self._abandon(work)

    def _stop_work(self, name: str) -> None:
        work = self._work.pop(name, None)
        if work is not None:
            self._finished[name] = None
            self._abandon(work)

    def _abandon(self, work: Work) -> None:
        """Stop working on the run. The worker may still report the run's result."""
        work.dropped = True
        self._job_checker.disbelieve(work.key, work.run.token)
        self._wake(work)

    def _wake(self, work: Work) -> None:
        waiting = work.wake
        work.wake = []
        for resume in waiting:
            self._after(0, partial(resume, None))

    def _may_act(self, work: Work) -> bool:
        if work.dropped or not self._is_session_valid() or not self._is_fresh():
            return False
        if work.stopped:
            return False
        return not work.cause or (work.ignores_interrupt and self._clock.monotonic_us() < work.until_us)

    # ---- executing a run -----------------------------------------------------------------------------------------

    def _execute(self, work: Work) -> Step:
        """Execute a run: write its effect in parts, then report the result."""
        if self._may_act(work) and self._world.chance(400 if self._world.shape.wakes else 80):
            yield from self._defer(work)
            return
        if self._needs_approval(work):
            yield from self._ask(work)
            return
        if work.run.job.startswith("recorded"):
            yield from self._execute_recorded(work)
            return
        if self._world.shape.effects:
            yield from self._make_progress(work)
        fails_early = self._world.shape.deploys and work.run.attempt > 1 and self._world.chance(700)
        if not fails_early and (yield from self._write_parts(work)):
            yield from self._finish(work)
        else:
            yield from self._give_up(work)

    def _make_progress(self, work: Work) -> Step:
        """Store a step result and attempt two effects.

        Like some real handlers, continue even if an effect is in doubt (its outcome is unknown).
        """
        run = work.run
        world = self._world
        separator = "-" if self._plain_keys and not run.slash_keys and "/" not in run.idempotency_key else "/"
        if self._plain_keys or not work.claimed:
            self._job_checker.progress.check_key_separator(self.name, run.run_id, separator)
        own: dict[str, Any] = {"tenant": run.tenant, "session": self._session}
        yield from self._call(SaveStep(**own, run=run.run_id, token=run.token, key=f"step{run.attempt}", result=b"r"))
        for name in ("mail", "charge"):
            if not self._may_act(work):
                return
            own["key"] = f"{run.idempotency_key}{separator}{name}"
            begin = BeginRecord(
                **own,
                owner_loss=OwnerLoss.UNKNOWN,
                retention_ms=RETENTION_MIN_MS,
                detail=run.run_id,
                placement=Placement(decorated=self._follows_paths),
            )
            begun = yield from self._call(begin)
            if not isinstance(begun, RecordBegun) or begun.outcome is not BeginOutcome.NEW:
                continue
            yield self._pause(work, world.between(5 * MILLISECOND, 150 * MILLISECOND))
            if world.shape.deploys and not world.calm and world.chance(150):
                not_done = FailRecord(**own, attempt=world.rng.choice((0, begun.attempt)), retryable=True)
                self._lose_session_before(
                    CompleteRecord(**own, attempt=begun.attempt) if world.chance(700) else not_done
                )
            if self._may_act(work) and world.chance(800):
                yield from self._call(CompleteRecord(**own, attempt=begun.attempt))
            else:
                yield from self._call(FailRecord(**own, attempt=begun.attempt, retryable=False, in_doubt=True))

    def _lose_session_before(self, outcome: CompleteRecord | FailRecord) -> None:
        """Lose the session as in a crash, but keep an effect's outcome for the next one."""
        self._unreported[outcome.key] = outcome
        self._crash()
        raise SessionOver

    def _write_parts(self, work: Work) -> Step:
        """Write the parts of the effect, starting at the last checkpoint. Return True if all parts were written."""
        world = self._world
        effects = self._job_checker.effects
        if not self._may_act(work) or not effects.open(work.run.run_id):
            return False
        if world.shape.busy:
            return (yield from self._write_at_once(work))
        longest_us = (2_500 if work.run.job.startswith("long") else 500) * MILLISECOND
        for part in range(int(work.run.checkpoint or b"0"), PARTS):
            if world.shape.budgets and not (yield from self._pay(work)):
                return False
            yield self._pause(work, world.between(10 * MILLISECOND, longest_us))
            if world.chance(40) and not world.calm:
                world.reach("run hangs")
                yield self._pause(work, 60 * SECOND)
            if world.chance(80) and not world.calm:
                yield from self._block(world.between(1 * SECOND, 8 * SECOND))
            if part == PARTS - 1 and world.chance(200):
                world.reach("handler leaves work behind")
                work.background_running = True
                self._run(self._work_in_background(work, part), self._life, background=True)
                return (yield from self._wait_for_background_work(work))
            if not self._may_act(work) or not self._write(work, part):
                return False
            if world.chance(60) and not world.calm:
                return False  # the handler fails
            if world.chance(world.shape.crash_per_thousand) and not world.calm:
                self._crash()
                raise SessionOver
            if world.chance(300):
                yield from self._checkpoint(work, part + 1)
        return True

    def _write_at_once(self, work: Work) -> Step:
        """Spend something, and then either fail or write all parts."""
        world = self._world
        work.spent = Cost(world.between(1, 30), world.between(1, 30))
        yield self._pause(work, world.between(10 * MILLISECOND, 200 * MILLISECOND))
        return self._may_act(work) and world.chance(500) and all(self._write(work, part) for part in range(PARTS))

    def _pay(self, work: Work) -> Step:
        """Reserve the maximum cost of one part and spend some of it. Return False if the reservation fails."""
        run = work.run
        world = self._world
        spent = work.spent or NOTHING
        if run.token % 7 == 0:  # One run in seven skips this step, like a handler that never reports its costs.
            return True
        most = world.between(1, 30), world.between(1, 30)
        needed = spent + Cost(*most)
        share = work.granted.at_least(Cost(run.share.usd_micros, run.share.tokens))
        if run.HasField("share") and not needed.fits(share):
            version = run.share.version if run.token % 3 else 0  # One run in three acts like an older client.
            extend = ExtendAllowance(
                tenant=run.tenant, session=self._session, run=run.run_id, token=run.token, spent=spent, needed=needed,
                wanted=needed + needed, share_version=version, in_use=spent if version else NOTHING,
            )  # fmt: skip
            result = yield from self._call(extend)
            if not isinstance(result, AllowanceExtended) or result.refused_by:
                work.needed = needed
                return False
            work.granted = result.granted
        work.spent = spent + Cost(*(world.between(0, each) for each in most))
        return True

    def _block(self, delay_us: int) -> Step:
        """Block the handler's event loop. Keepalives continue, because the client has its own I/O thread."""
        self._world.reach("handler blocks its event loop")
        yield self._sleep(delay_us)

    def _work_in_background(self, work: Work, part: int) -> Step:
        """Write the last part in the background, like a process, thread or task that the handler did not wait for."""
        yield self._sleep(self._world.between(10 * MILLISECOND, 700 * MILLISECOND))
        work.failed = not self._may_act(work) or not self._write(work, part)
        work.background_running = False

    def _wait_for_background_work(self, work: Work) -> Step:
        """Wait for the handler's background work to end. Return True if it succeeded."""
        while work.background_running:
            yield self._sleep(20 * MILLISECOND)
        return not work.failed

    def _write(self, work: Work, part: int) -> bool:
        """Write one part of the effect. Return False if the store has seen a newer fencing token."""
        silence_us = STALENESS_US if self._checks_staleness else max(STALENESS_US, self._ttl_ms * MILLISECOND)
        return self._job_checker.effects.write(self.name, work.run.run_id, part, work.grace_us, silence_us)

    def _pause(self, work: Work, delay_us: int) -> Wait:
        """Return a ``Wait`` that ends after ``delay_us``, or earlier if the run is interrupted or stopped."""

        def wait(done: Callable[[Any], None]) -> None:
            work.wake.append(done)
            self._after(delay_us, lambda: done(None))

        return wait

    def _checkpoint(self, work: Work, parts: int) -> Step:
        run = work.run
        state = str(parts).encode()
        yield from self._call(
            CheckpointRun(tenant=run.tenant, session=self._session, run=run.run_id, token=run.token, state=state)
        )

    def _execute_recorded(self, work: Work) -> Step:
        """Write the effect under an idempotency record, so that later runs skip it once it is complete."""
        run = work.run
        owner_loss = OwnerLoss.RETRY if self._world.chance(700) else OwnerLoss.UNKNOWN
        begin = BeginRecord(
            tenant=run.tenant, key=run.idempotency_key, session=self._session, fingerprint=b"f", owner_loss=owner_loss
        )
        begun = yield from self._call(begin)
        if isinstance(begun, RecordBegun) and begun.outcome is BeginOutcome.COMPLETED:
            self._world.reach("effect found in its record")
            yield from self._finish(work)
            return
        done = False
        if isinstance(begun, RecordBegun) and begun.outcome is BeginOutcome.NEW:
            done = yield from self._write_parts(work)
            if done:
                complete = CompleteRecord(
                    tenant=run.tenant, key=run.idempotency_key, session=self._session, attempt=begun.attempt
                )
                done = isinstance((yield from self._call(complete)), RecordCompleted)
        if done:
            yield from self._finish(work)
        else:
            yield from self._give_up(work)

    # ---- reporting the result ------------------------------------------------------------------------------------

    def _finish(self, work: Work) -> Step:
        run = work.run
        yield from self._report_result(
            work,
            CompleteRun(tenant=run.tenant, session=self._session, run=run.run_id, token=run.token, spent=work.spent),
        )

    def _give_up(self, work: Work) -> Step:
        run = work.run
        world = self._world
        if work.cause:
            if work.ignores_interrupt and world.chance(500):
                # Imitate a broken agent, which stops the run but never acknowledges the interrupt.
                self._stop_work(run.run_id)
                return
            acknowledge = AcknowledgeInterrupt(
                tenant=run.tenant,
                session=self._session,
                run=run.run_id,
                token=run.token,
                detail="sim",
                spent=work.spent,
            )
            yield from self._report_result(work, acknowledge)
            return
        retryable = work.stopped or world.chance(850)
        retry_after_ms = 500 if world.chance(100) else 0
        may_hand_over = work.stopped and not work.needed
        fail = FailRun(
            tenant=run.tenant, session=self._session, run=run.run_id, token=run.token, error="sim",
            retryable=retryable, retry_after_ms=retry_after_ms,
            stops_group=bool(run.group) and not retryable and run.token % 2 == 0,
            worker_stopped=work.stopped,
            handed_over=may_hand_over and run.token % 4 != 0,
            spent=work.spent, needed=work.needed, not_now=bool(work.needed),
        )  # fmt: skip
        yield from self._report_result(work, fail)

    def _defer(self, work: Work) -> Step:
        """Defer the run, as a handler does after an HTTP 429 response, with or without a retry delay."""
        run = work.run
        times: tuple[int, ...] = (0, 300, 1_500, 4_000, 60_000)
        # If jobs use the shared limit, omit the 60 s delay. It would block that limit for all jobs for too long.
        if self._world.shape.limited_per_thousand:
            times = times[:4]
        elif self._world.calm:  # Two delays of a minute would use up the time in which all work must end.
            times = (*times[:4], times[3])
        later = FailRun(
            tenant=run.tenant, session=self._session, run=run.run_id, token=run.token, error="429", retryable=True,
            retry_after_ms=self._world.rng.choice(times), not_now=True,
            nothing_done=run.token % 3 != 0,
            delay_source=DelaySource(run.token % len(DelaySource)),
        )  # fmt: skip
        yield from self._report_result(work, later)

    def _needs_approval(self, work: Work) -> bool:
        """Return whether the run asks for actions. Without a job's policy, a request would outlast the simulation."""
        run = work.run
        job = self._job_checker.jobs.get((run.tenant, run.job))
        has_policy = job is not None and job.spec.approval is not None
        return has_policy and self._follows_paths and len(run.decisions) < 2 and run.due_wall_ms // 1_000 % 2 == 0

    def _ask(self, work: Work) -> Step:
        run = work.run
        asking = FailRun(
            tenant=run.tenant, session=self._session, run=run.run_id, token=run.token, error="asks", retryable=True,
            spent=work.spent, actions=tuple(ActionRequest(key, "send", "{}") for key in ("ann", "bob")),
        )  # fmt: skip
        yield from self._report_result(work, asking)

    def _report_result(self, work: Work, command: Command) -> Step:
        """Stop working on the run and report its result.

        The worker does not resume the run, even if the report fails. It ignores any interrupt that
        arrives during the report.
        """
        name = work.run.run_id
        if name not in self._work:
            return
        self._stop_work(name)
        self._reporting += 1
        result = yield from self._call(command)
        self._reporting -= 1
        self._world.reach(_describe_response(command, result))

    # ---- concurrent calls ----------------------------------------------------------------------------------------

    def _new_key(self) -> RequestKey:
        """Return a new request key that acknowledges all requests before the oldest unanswered one."""
        if not self._connection:
            return super()._new_key()
        self._operations += 1
        self._unanswered[self._operations] = None
        return RequestKey(
            tenant=self._tenant,
            origin=self._session,
            name="",
            sequence=self._operations,
            acknowledged=next(iter(self._unanswered)) - 1,
        )

    def _call(
        self, command: Command | Callable[[], Command], *, key: RequestKey | None = None, idempotent: bool = False
    ) -> Step:
        if key is None and not idempotent:
            key = self._new_key()
        result = yield from super()._call(command, key=key, idempotent=idempotent)
        if key is not None and key.origin == self._session:
            self._unanswered.pop(key.sequence, None)
        return result


_REPORT_NAMES: dict[type, str] = {
    CompleteRun: "completion",
    FailRun: "failure",
    AcknowledgeInterrupt: "acknowledgement",
}


def _describe_response(command: Command, result: object) -> str:
    report = _REPORT_NAMES[type(command)]
    if isinstance(result, Rejected):
        return f"{report} refused: {result.reason.name.lower()}"
    return f"{report} {'not answered' if result is None or isinstance(result, Failed) else 'accepted'}"
