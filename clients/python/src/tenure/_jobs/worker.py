"""A client's worker: announces the jobs that it serves, starts assigned runs, and cancels runs that must stop.

An *announcement* tells the cluster which jobs this worker serves, and with how many *slots* (concurrent runs).
A *lost run* has ended in the cluster without a report.

Rules:

* A run starts only once in this process, even if it arrives both in a push and in the run list of a newly attached
  stream. A run that is missing from that list has ended in the cluster, so its handler is cancelled and nothing is
  reported (requirements 3 and 14 in docs/reference/protocol.md).
* A handler starts only while its run is valid, even if the process was frozen (deadlines.py).
* A run is reported after its handler has finished and the wait for its leftover tasks and calls is over (leftovers.py,
  requirement 8). A failure report lists the work that is still running.
* A handler that ignores cancellation, such as a thread that never checks ``run.cancelled``, keeps its local slot and is
  not reported. The cluster ends the run when the grace period expires. A TTL later the handler is *stuck*, and a spare
  slot replaces its own. The spare slots are limited, and one occurrence can take only ``STUCK_ATTEMPTS_MAX`` of them.
* While the event loop has been blocked for a TTL, the worker offers only its plain handlers, and hands back the runs
  that have not started.
* The worker announces its jobs and slots whenever they change, and again for each new session. If the cluster rejects
  the announcement permanently, `work` raises the error.
* After a signal, a lifespan or the exit of the process, it hands over the runs that take long (hand_over_timer.py).
  begun_effects.py delays cancellations.
* A run's id counts only within its session, because a recreated cluster uses the same ids again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tenure._base import errors
from tenure._base.raised import first_error
from tenure._jobs import begun_effects, deadlines
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.commands.command import stop_commands
from tenure._jobs.effect_durations import EffectDurations
from tenure._jobs.hand_over_timer import USUAL_KILL_S, HandOverTimer, wait_before_hand_over
from tenure._jobs.handler_errors import Permanent, Retry
from tenure._jobs.handlers import Handlers
from tenure._jobs.leftovers import Leftovers
from tenure._jobs.reports import Reports
from tenure._jobs.slot_warning import Load, SlotWarning
from tenure._jobs.undefined_jobs import log_unknown
from tenure._jobs.views import CreateView, state_of
from tenure._session.connection import causes
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import SERVE, Session
from tenure._session.serving import serving
from tenure._session.serving.handler_calls import Handler, HandlerCall
from tenure._session.serving.parts import Part
from tenure._session.serving.stall_reports import build_stall
from tenure.v1 import election_pb2, job_pb2, session_pb2

__all__ = ["Worker"]

log = logging.getLogger("tenure")

ANNOUNCE_RETRY_S = 0.2
# The sidecar normally interrupts a run that times out. The worker cancels it this many seconds later as a fallback.
DEADLINE_SLACK = 0.5
# For this many seconds after a run arrives, the worker does not cancel it for an unknown switch state. After an outage,
# a run can arrive before the keepalive reply that refreshes the switch state.
JUST_ASSIGNED_S = 1.0
STARTED_REMEMBERED_MAX = 4_096
# A worker has as many spare slots as slots, and at least this many.
SPARE_SLOTS_MIN = 16
# One retry may start beside a stuck attempt, because a request that hangs often succeeds the next time.
STUCK_ATTEMPTS_MAX = 2
# Later attempts wait for a blocked loop until their timeout. The cluster fails an occurrence that is handed back ten
# times in a row, which could happen to the last ones in a burst of handlers that each block for a while.
HAND_BACK_ATTEMPTS_MAX = 5

Define = Callable[[], Awaitable[None]]


class _Announcement(NamedTuple):
    """The jobs and slots that a worker offers in one session."""

    session_id: str
    jobs: tuple[str, ...]
    slots: int


@dataclass(eq=False)
class _Running:
    run: ActiveRun
    call: HandlerCall
    leftovers: Leftovers
    # Waits for the handler and reports its outcome.
    task: asyncio.Task[None] | None = None
    sparing: asyncio.Task[None] | None = None  # cancels the handler once its begun effects have ended
    lost: bool = False  # the run or its session has ended in the cluster
    overdue_since: float | None = None  # the first check that found its handler running, although lost and cancelled
    stuck: bool = False
    handed_back: bool = False  # its handler never starts, because the event loop was blocked
    stuck_logged: bool = False  # the log already reports that the handler ignores cancellation
    # Set when the handler has ended and the worker has stopped waiting for the tasks and calls that it left running.
    over: asyncio.Event = field(default_factory=asyncio.Event)
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def active(self) -> bool:
        return not self.over.is_set()


class Worker(Part):
    """Runs the job handlers of one client. The module docstring lists the rules."""

    def __init__(
        self,
        connection: Connection,
        parent: serving.Serving,
        create_view: CreateView,
        is_ready: Callable[[job_pb2.Run], bool],
    ) -> None:
        """``is_ready`` returns False for a run that first needs code to be loaded, which a shutdown does not do."""
        self._serving = parent
        self._is_ready = is_ready
        self._create_view = create_view
        self._connection = connection
        self._switches = connection.switches
        self.handlers = Handlers()
        self._definitions: dict[str, Define] = {}
        self._undefined: dict[str, Define] = {}  # the definitions that this session has yet to send
        self._defined_in = ""  # the id of the session in which the jobs were last defined
        self._reports = Reports(connection)
        self._runs: dict[tuple[Session, str], _Running] = {}
        self._started: OrderedDict[str, str] = OrderedDict()  # the session's id for each run's id
        # One task per run. Each lasts until the cluster has answered the run's report.
        self._tasks: set[asyncio.Task[None]] = set()
        self._hands_over = False
        self._hand_over_timer = HandOverTimer(self._start_hand_overs)
        self._effect_durations = EffectDurations(self._hand_over_timer.time_left)
        self._announced: _Announcement | None = None  # the last one that the cluster accepted
        self._announcing: asyncio.Task[None] | None = None
        self._checked_jobs: set[str] = set()  # job names that were already checked for existence
        self.slot_warning = SlotWarning(connection, self._get_load)
        self._is_loop_blocked = False

    @property
    def has_functions(self) -> bool:
        return bool(self.handlers.names)

    @property
    def running(self) -> list[str]:
        return [each.run.job for each in list(self._runs.values()) if each.active]

    @property
    def busy(self) -> bool:
        return bool(self._runs)

    def runs_in(self, task: asyncio.Task[Any]) -> bool:
        return any(each.call.task is task for each in list(self._runs.values()))

    def needs_switches(self, session: Session) -> bool:
        return any(each.run.session is session for each in self._runs.values())

    def _get_load(self) -> Load:
        return Load(
            self._serving.slots,
            [running.run.job for running in self._runs.values() if not running.stuck],
            self.handlers.names,
        )

    def has_ended(self, run_id: str) -> bool:
        """Return whether a run was started here and has been reported."""
        if run_id not in self._started:
            return False
        return all(running_id != run_id for _session, running_id in self._runs)

    # ---- serving and shutdown ----------------------------------------------------------------------------------

    def register(self, name: str, handler: Handler, define: Define | None) -> None:
        self.handlers.add(name, handler)
        self._connection.io_thread.post(self._on_register, name, define)

    def _on_register(self, name: str, define: Define | None) -> None:
        """Keep a job's definition. If the worker is already serving, define and announce the job now."""
        for ends_at in self._serving.drain_ends:
            if (stops_in_s := ends_at - asyncio.get_running_loop().time()) > 0:
                self._hand_over_timer.note_drain(stops_in_s)
        if define is not None:
            self._definitions[name] = define
        if self._serving.slots:
            if define is not None:
                self._undefined[name] = define
            self._announce()

    def start(self) -> None:
        self._undefined = dict(self._definitions)
        self._announce()

    def hand_over(self, at_once: bool, spent_s: float) -> None:
        timeout = self._serving.finish_timeout
        wait_s = wait_before_hand_over(timeout, is_default=self._serving.has_default_timeout) - spent_s
        ends_in_s = USUAL_KILL_S if self._serving.has_default_timeout else timeout
        self._hand_over_timer.start(0 if at_once else wait_s, ends_in_s - spent_s)
        for running in self._runs.values():
            running.run.activity.note_shutdown()

    def _start_hand_overs(self) -> None:
        self._hands_over = True
        for running in self._runs.values():
            running.run.stopping.wants_hand_over = True
        if self._runs:
            log.info("handing over %d runs at their next calls, where possible", len(self._runs))

    def reset(self) -> None:
        self._hand_over_timer.cancel()
        self._hands_over = False

    def begin_shutdown(self) -> None:
        """Offer no more slots, and notify the runs of the shutdown."""
        if self._runs:
            message = "stopping: %d runs have %g s to finish or to be handed over; a second signal cancels them"
            log.info(message, len(self._runs), self._serving.finish_timeout)
        self.slot_warning.cancel()
        for running in self._runs.values():
            running.leftovers.wake(shutting_down=True)
        self._announce()

    async def drain(self, deadline: float) -> None:
        """Let the runs finish. Begun effects may outlast a default timeout."""
        await self._flush_announcement(deadline)
        await self._wait_for_runs(deadline)
        if self._serving.has_default_timeout:
            self._serving.taking = False
            await asyncio.gather(
                *(begun_effects.cancel_when_overdue(each.run, each.over) for each in self._runs.values())
            )

    async def _flush_announcement(self, deadline: float) -> None:
        """Wait briefly for the cluster to accept a pending announcement. Skip the wait if there is no session."""
        left = deadline - asyncio.get_running_loop().time()
        await self.wait_for_announcement(min(max(left, 0), serving.FLUSH_TIMEOUT_S))

    async def wait_for_announcement(self, timeout: float) -> None:
        if self._connection.session.id and self._announcing is not None and not self._announcing.done():
            await asyncio.wait({self._announcing}, timeout=timeout)

    async def _wait_for_runs(self, deadline: float) -> None:
        """Wait until every run has been reported, including runs that arrive meanwhile, or until the deadline."""
        loop = asyncio.get_running_loop()
        while self._tasks:
            left = max(deadline - loop.time(), 0)
            done, _ = await asyncio.wait(self._tasks, timeout=left, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                return

    def end_shutdown(self) -> None:
        self._hand_over_timer.cancel()

    async def flush(self) -> None:
        """Log the handlers that have not stopped, and wait for the reports of the others."""
        loop = asyncio.get_running_loop()
        for running in self._runs.values():
            self._log_stuck(running)

        # A handler that is still active ignores its cancellation, so its report is not waited for.
        deadline = loop.time() + serving.FLUSH_TIMEOUT_S
        await self._flush_announcement(deadline)
        stuck = {running.task for running in self._runs.values() if running.active}
        reports = self._tasks - stuck
        if reports:
            await asyncio.wait(reports, timeout=max(deadline - loop.time(), 0))

    async def wait_until_stopped(self, timeout: float) -> None:
        waiters = [asyncio.ensure_future(running.over.wait()) for running in self._runs.values() if running.active]
        if waiters:
            _, unfinished = await asyncio.wait(waiters, timeout=timeout)
            for waiter in unfinished:
                waiter.cancel()

    # ---- announcing jobs ---------------------------------------------------------------------------------------

    def _build_announcement(self, session: Session) -> _Announcement:
        # The cluster no longer counts a lost run, but its handler keeps a slot until it has stopped or is replaced.
        lost = sum(each.lost for each in self._runs.values())
        replaced = min(sum(each.stuck for each in self._runs.values()), max(self._serving.slots, SPARE_SLOTS_MIN))
        slots = max(self._serving.slots - lost + replaced, 0)
        startable = self.handlers.plain_names if self._is_loop_blocked else self.handlers.names
        return _Announcement(session.id, startable or self.handlers.names, slots if startable else 0)

    def _announce(self) -> None:
        """Start a background task that creates the defined jobs and announces the served jobs to the cluster."""
        if not self.handlers.names or self._serving.closing:
            return
        # A task that is still running picks up the change by itself.
        if self._announcing is None or self._announcing.done():
            self._announcing = self._connection.spawn(self._announce_until_known())
            self._announcing.add_done_callback(self._announcing_ended)

    def _announcing_ended(self, task: asyncio.Task[None]) -> None:
        """Stop serving if a definition or an announcement was rejected. `work` then raises that error."""
        if not task.cancelled() and task.exception() is not None and self._serving.rejection is None:
            self._serving.rejection = task.exception()
            log.error("stopped serving jobs: %s", self._serving.rejection)
            self._serving.stop()

    def defines(self, job: str) -> bool:
        return job in self._definitions

    async def _announce_until_known(self) -> None:
        """Send the definitions that this session lacks, and then announcements until the cluster has the latest."""
        while not self._serving.closing:
            session = self._connection.session
            # A new session may belong to a recreated cluster, which lacks the jobs.
            if session.id != self._defined_in and self._serving.slots:
                self._defined_in = session.id
                self._undefined = dict(self._definitions)
            try:
                if self._serving.slots and self._undefined:
                    await self._send_next_definition()
                    continue
                wanted = self._build_announcement(session)
                if wanted == self._announced or not session.id:
                    # Either nothing has changed, or there is no session yet. `on_attach` announces the jobs once there
                    # is a session.
                    return
                await self._send_announcement(session, wanted)
            # The connection has already replaced the session, so start again with the new one.
            except errors.SessionLost:
                continue
            except errors.ClientClosed:
                return
            except (errors.Unavailable, errors.Overloaded, errors.Indefinite) as error:
                log.warning("could not announce the served jobs, retrying: %s", error)
                await asyncio.sleep(ANNOUNCE_RETRY_S)

    async def _send_next_definition(self) -> None:
        name, define = next(iter(self._undefined.items()))
        await define()
        self._undefined.pop(name, None)

    async def _send_announcement(self, session: Session, wanted: _Announcement) -> None:
        # A request without an answer may still take effect, so the previous announcement no longer counts.
        self._announced = None
        if self._serving.slots:  # Report late outcomes first, or the next attempts would find those effects in doubt.
            await self._connection.flush_late_reports()
        await self._serve(session, wanted.jobs, wanted.slots)
        self._announced = wanted
        self._log_served(wanted.jobs, wanted.slots)

    def _log_served(self, jobs: tuple[str, ...], slots: int) -> None:
        """Log an accepted announcement, and warn once about each served job that does not exist."""
        if slots:
            self._serving.status.report(self, "serving %s: %d at once", ", ".join(jobs), slots)
        else:
            self._serving.status.report(self, "not accepting new runs")
        new = [job for job in jobs if job not in self._checked_jobs and job not in self._definitions]
        self._checked_jobs.update(new)
        if new and slots:
            self._connection.spawn(log_unknown(self._connection, new))

    async def _serve(self, session: Session, jobs: tuple[str, ...], slots: int) -> None:
        # The flags promise the form of effects' keys and the check of recorded paths (requirements 19 and 17).
        request = job_pb2.ServeJobsRequest(jobs=jobs, slots=slots, plain_keys=True, follows_paths=True)
        await self._connection.call(SERVE, lambda: request, timeout=self._connection.options.timeout, session=session)

    # ---- session events ----------------------------------------------------------------------------------------

    def on_attach(self, session: Session, attached: session_pb2.Attached) -> None:
        listed = {message.run_id for message in attached.runs}
        for (_, run_id), running in list(self._runs.items()):
            if run_id not in listed:
                # The cluster no longer lists this run, so cancel it. Runs of an older session are already marked as
                # lost, and this call does not change them.
                self._lose(running, causes.LOST)
        for message in attached.runs:
            self._on_assigned(session, message)
        if self._serving.is_working:
            self._announce()

    def on_push(self, session: Session, push: session_pb2.Push) -> None:
        kind = push.WhichOneof("kind")
        if kind == "run_assigned" and not session.valid:
            # The session has already expired by the local clock, for example because this process was frozen. Do not
            # start the run, because another agent may have the job by now.
            session.end(causes.EXPIRED)
        elif kind == "run_assigned":
            self._on_assigned(session, push.run_assigned.run)
        elif kind == "draining":
            self._hand_over_timer.note_drain(push.draining.stops_in_ms / 1000)
        elif kind == "run_interrupted":
            if running := self._runs.get((session, push.run_interrupted.run_id)):
                deadlines.interrupt(running.run, push.run_interrupted)
                running.leftovers.wake()
                session.hooks.rearm()  # schedule a check for the end of the grace period
        elif kind == "share_changed":
            if running := self._runs.get((session, push.share_changed.run_id)):
                running.run.account.apply_share(push.share_changed.share)
        elif kind == "run_lost":
            running = self._runs.get((session, push.run_lost.run_id))
            if running is not None:
                self._lose(running, push.run_lost.cause or causes.LOST)

    def tick(self, session: Session, now: float) -> float:
        """Cancel runs that are out of time, whose session is about to expire, or whose switch state is unknown.

        Return the time of the next check.
        """
        runs = [each.run for each in self._runs.values() if each.run.session is session]
        if runs and self._switches.stops():
            for run in runs:
                # A run that has just arrived continues, because the cluster checked the switches before assigning it.
                if now >= run.received_at + JUST_ASSIGNED_S:
                    run.cancel(causes.SWITCH_STATE_UNKNOWN)
        next_deadline = _enforce_deadlines(session, runs, now)
        for running in self._runs.values():
            running.call.check_loop_closed()
            if running.run.grace_over:
                self._log_stuck(running)
        return next_deadline

    def on_session_end(self, session: Session) -> None:
        for running in list(self._runs.values()):
            if running.run.session is session:
                self._lose(running, session.ended or causes.SESSION_ENDED)

    # ---- stalls ------------------------------------------------------------------------------------------------

    def check_stalls(self) -> list[election_pb2.Stall]:
        """Adapt the announcement to a blocked loop and to stuck handlers, and return all stalls."""
        stalls = self._check_loop()
        now = time.monotonic()
        for running in self._runs.values():
            run = running.run
            if not running.lost or not running.active or run.stopping.spares_effects:
                continue
            if running.overdue_since is None:
                running.overdue_since = now
            overdue_s = now - running.overdue_since
            if overdue_s >= run.session.ttl_s:
                line = running.call.find_line()
                stalls.append(build_stall(election_pb2.STALL_CAUSE_IGNORED_STOP, overdue_s, line, job=run.job))
                if not running.stuck:
                    running.stuck = True
                    log.error("the handler of run %s of %s is stuck in %s", run.run_id, run.job, line or "unknown code")
                    self._announce()
        return stalls

    def _check_loop(self) -> list[election_pb2.Stall]:
        mailbox = self._serving.caller.mailbox
        if mailbox is None:
            return []
        detector = mailbox.stall_detector
        if self.handlers.needs_loop:
            detector.ping()
        is_blocked = self.handlers.needs_loop and self._serving.caller.is_blocked_for(self._connection.session.ttl_s)
        if is_blocked != self._is_loop_blocked:
            self._is_loop_blocked = is_blocked
            self._announce()
        if not is_blocked:
            return []
        for running in self._runs.values():
            _hand_back_if_waiting(running)
        task = asyncio.current_task(mailbox.loop)
        job = next((each.run.job for each in self._runs.values() if task is not None and each.call.task is task), "")
        return [build_stall(election_pb2.STALL_CAUSE_BLOCKED_LOOP, detector.blocked_s, detector.find_line(), job=job)]

    def _has_stuck_attempts(self, message: job_pb2.Run) -> bool:
        """Return whether this occurrence already occupies as many slots as it may."""
        if message.attempt <= STUCK_ATTEMPTS_MAX:
            return False
        occurrence = (message.job, message.due_wall_ms, message.sequence)
        lost = (each.run.message for each in self._runs.values() if each.lost and each.active)
        return sum((each.job, each.due_wall_ms, each.sequence) == occurrence for each in lost) >= STUCK_ATTEMPTS_MAX

    # ---- runs --------------------------------------------------------------------------------------------------

    def _on_assigned(self, session: Session, message: job_pb2.Run) -> None:
        """Start a new run. For a known one, only apply the allowance or the interrupt that its message carries."""
        known = self._runs.get((session, message.run_id))
        if known is not None:
            _update_run(known.run, message)
            return
        has_already_run = self._started.get(message.run_id) == message.session_id
        is_only_a_summary = not message.job  # The full run follows in a push.
        if has_already_run or is_only_a_summary or session.ended is not None:
            return
        self._remember_started(message)
        self._start_run(session, message)

    def _remember_started(self, message: job_pb2.Run) -> None:
        """Remember a run beyond its end, so that a late copy of its message does not start it again."""
        self._started[message.run_id] = message.session_id
        self._started.move_to_end(message.run_id)
        if len(self._started) > STARTED_REMEMBERED_MAX:
            self._started.popitem(last=False)

    def _start_run(self, session: Session, message: job_pb2.Run) -> None:
        """Start the handler of a new run, or report at once why it does not start."""
        view = self._create_view(self._connection, session, message)
        run = state_of(view)
        deadlines.set_deadline(run)
        handler = self.handlers.of(message.job)
        may_start = self._serving.taking and (self._serving.slots or self._is_ready(message))
        if message.interrupted or handler is None or not may_start:
            self._decline_run(run, has_handler=handler is not None)
            return
        if self._has_stuck_attempts(message):
            _record_zero_cost(run)
            text = f"not started: {STUCK_ATTEMPTS_MAX} earlier attempts have ignored their stop on this replica"
            self._spawn(self._reports.report_failure(run, text, disturbed=True, nothing_done=True))
            return

        log.info("run %s of %s starts: attempt %d, due %s", run.run_id, run.job, message.attempt, run.due.isoformat())
        run.stopping.spares_effects = True
        run.stopping.wants_hand_over = self._hands_over
        run.stopping.durations = self._effect_durations
        call = self.handlers.start(handler, view, self._serving.caller)
        running = _Running(run, call, Leftovers(run, call))
        self._runs[session, run.run_id] = running
        running.leftovers.wake(shutting_down=not self._serving.slots)
        run.stop = lambda: self._stop(running)
        running.task = self._spawn(self._supervise(running))
        self.slot_warning.schedule_check()
        session.hooks.rearm()

    def _decline_run(self, run: ActiveRun, *, has_handler: bool) -> None:
        """Report a run that does not start because of an interrupt, a shutdown or a missing handler."""
        _record_zero_cost(run)
        if run.message.interrupted:
            deadlines.interrupt(run, deadlines.interrupt_of(run.message))
            self._spawn(self._reports.report_not_started(run))
        elif has_handler:
            text = "not started: this agent has stopped working"
            # ``disturbed`` keeps the shutdown from using up an attempt.
            self._spawn(self._reports.report_failure(run, text, disturbed=True, nothing_done=True))
        else:
            text = "not started: this agent has no handler for the job"
            self._spawn(self._reports.report_failure(run, text, disturbed=False, nothing_done=True))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._connection.spawn(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _supervise(self, running: _Running) -> None:
        """Wait for a handler to finish and report its outcome. Only closing the connection cancels this task."""
        run = running.run
        call = running.call
        try:
            await asyncio.wait({call.outcome})
            leftover_names = [] if running.handed_back else await running.leftovers.wait(lambda: running.lost)
            # A delayed cancellation is still waiting for the run's begun effects.
            if running.sparing is not None:
                await running.sparing
            await stop_commands(run)
            running.over.set()
            await self._report(running, leftover_names)
        finally:
            if not call.outcome.done():
                call.cancel()
            run.end()
            del self._runs[run.session, run.run_id]
            self._serving.adjust_keepalives(self._connection.session)
            # A lost run was deducted from the announced slots while its handler kept running.
            if running.lost and self._serving.slots:
                self._announce()

    async def _report(self, running: _Running, leftover_names: list[str]) -> None:
        """Report a run whose handler has ended. For a lost run, report only the cost."""
        run = running.run
        outcome = running.call.outcome
        not_started = _never_started(run, outcome)
        if not_started:
            _record_zero_cost(run)
        elif _ran_out_of_time(run, outcome):
            # The local deadline is slightly earlier than the cluster's. Wait for the interrupt, so that the attempt
            # counts as a timeout and not as a failure. `tick` cancels the run if no interrupt arrives.
            await running.cancelled.wait()

        if running.lost:
            _log_lost(run, outcome, not_started=not_started)
            run.account.settle_lost()
        elif not_started:
            if running.handed_back:  # The cluster must not assign the next attempt to this replica.
                await self._flush_announcement(deadline=float("inf"))
            await self._reports.report_not_started(run)
        else:
            if run.stopping.stopped_before:  # The cluster must not assign the next attempt to this replica.
                await self._flush_announcement(deadline=float("inf"))
            await self._reports.report_outcome(run, outcome, leftover_names)

    def _stop(self, running: _Running) -> None:
        """Cancel the handler of a cancelled run: at once, or when its begun effects have ended."""
        running.cancelled.set()
        running.run.activity.wake()
        if running.active:
            log.info("run %s of %s must stop: %s", running.run.run_id, running.run.job, running.run.interrupt_cause)
        if begun_effects.is_spared(running.run):
            running.sparing = self._connection.spawn(self._cancel_after_effects(running))
        else:
            self._cancel_handler(running)

    async def _cancel_after_effects(self, running: _Running) -> None:
        await begun_effects.wait_for_effects(running.run, lambda: running.active)
        self._cancel_handler(running)

    @staticmethod
    def _cancel_handler(running: _Running) -> None:
        """Cancel a handler that is still active, at most once."""
        was_cancelled_before = not running.run.stopping.spares_effects
        if running.active and not was_cancelled_before:
            running.leftovers.note_cut_off()
            running.call.cancel()
            running.leftovers.wake()
        running.run.stopping.spares_effects = False

    def _lose(self, running: _Running, cause: str) -> None:
        """Cancel a run that has already ended in the cluster. Its outcome will not be reported."""
        if not running.lost:
            running.lost = True
            running.run.cancel(cause)
            if self._serving.slots:
                self._announce()  # The handler keeps its slot until it has stopped, so offer one slot fewer.

    def cancel(self, cause: str) -> None:
        for running in list(self._runs.values()):
            running.run.cancel(cause)
            self._cancel_handler(running)  # `cancel` alone would wait for the run's begun effects.

    @staticmethod
    def _log_stuck(running: _Running) -> None:
        if running.active and running.run.started and not running.stuck_logged:
            running.stuck_logged = True
            log.error(
                "the handler of run %s of %s has not stopped (%s); it keeps its slot for now",
                running.run.run_id, running.run.job, running.run.interrupt_cause,
            )  # fmt: skip


def _hand_back_if_waiting(running: _Running) -> None:
    """End a run that waits for a blocked event loop, so that another replica can take it."""
    run = running.run
    if running.call.thread is not None or run.starting:
        return
    if run.message.attempt <= HAND_BACK_ATTEMPTS_MAX:
        run.cancel(causes.LOOP_BLOCKED)
    if run.interrupt_cause is not None and not run.starting:  # The loop may have resumed just now.
        running.handed_back = True
        running.call.settle(value=None, failure=None, cancelled=True)


def _enforce_deadlines(session: Session, runs: list[ActiveRun], now: float) -> float:
    """Cancel overdue runs, or all runs if the session is about to expire. Return the next deadline, or infinity."""
    next_deadline = float("inf")
    is_session_in_danger = now >= session.validity.cancel_at
    for run in runs:
        deadline = run.latest_deadline + DEADLINE_SLACK
        if is_session_in_danger:
            run.cancel(causes.SESSION_IN_DANGER)
        elif now >= deadline:
            run.cancel(causes.TIMEOUT)
        elif run.interrupt_cause is None:
            next_deadline = min(next_deadline, deadline)
    return next_deadline


def _update_run(run: ActiveRun, message: job_pb2.Run) -> None:
    """Apply the budget allowance and the interrupt from a later copy of the run's message."""
    has_allowance = message.share.version != 0
    if has_allowance:
        run.account.apply_share(message.share)
    if message.interrupted:
        deadlines.interrupt(run, deadlines.interrupt_of(message))


def _record_zero_cost(run: ActiveRun) -> None:
    """Record that a run has spent nothing. Without a reported cost, its whole allowance would count as spent."""
    run.account.spend(0, 0)


def _log_lost(run: ActiveRun, outcome: asyncio.Future[Any], *, not_started: bool) -> None:
    if not outcome.cancelled() and outcome.exception() is None:
        how = "finished anyway"
    elif not_started:
        how = "was not started"
    else:
        how = "has stopped"
    log.warning("run %s of %s %s; it had already been lost: %s", run.run_id, run.job, how, run.interrupt_cause)


def _never_started(run: ActiveRun, outcome: asyncio.Future[Any]) -> bool:
    """Return whether the handler was never called, because its run was cancelled or invalid by then."""
    if run.started:
        return False
    return outcome.cancelled() or isinstance(outcome.exception(), errors.TenureError)


def _ran_out_of_time(run: ActiveRun, outcome: asyncio.Future[Any]) -> bool:
    """Return whether the handler failed after its deadline, without choosing an outcome itself."""
    if outcome.cancelled():
        return False
    error = first_error(outcome.exception(), run.rejection)
    if error is None or isinstance(error, (Retry, Permanent)):
        return False
    return not run.cancelled and run.remaining() == 0
