"""Pushes run notifications to a session: assigned, interrupted, lost, and given another allowance.

Rules:
1. The notifications for one run stay in order. While the stream's send buffer (outbox) is full, notifications are
   queued here, with only the run's id. A full run includes its payload, so a burst of runs could otherwise overflow the
   buffer and disconnect an agent that is keeping up.
2. A notification describes the run as it is when the notification is sent. A run that has ended by then is not sent.
3. If the holder ended the run itself, it is not notified of the end. A run obtained with ClaimRun is not pushed,
   because the ClaimRun response already contains it.
4. If this node has missed events, the feed compares the runs that it has sent to the holder with the current state, and
   pushes the differences.
5. Before an at-most-once run is sent, a log entry marks it as delivered. No agent can have started a run without that
   mark, so the cluster can safely assign such a run to another agent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from tenure.v1 import job_pb2, session_pb2

from sidecar.core.commands import DeliverRun
from sidecar.core.jobs import reasons
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.services.translate.budget_views import run_allowance
from sidecar.services.translate.job_views import Views

# The maximum total size of the runs in the attach response, which is the first response on a stream. That response
# lists any further runs only by id, and they are pushed in full later.
ATTACHED_BYTES_MAX = 1 << 20
WAITING_MAX = 8_192
_ASSIGNED = "given"
_STOPPED = "stopped"
_LOST = "lost"
_ALLOWANCE = "allowance"


class RunFeed:
    """The run notifications of one stream. ``has_capacity`` returns whether the outbox can take more."""

    def __init__(
        self,
        machine: Machine,
        views: Views,
        session: str,
        push: Callable[[session_pb2.Push], None],
        has_capacity: Callable[[], bool],
        deliver: Callable[[DeliverRun, Callable[[], None]], None],
    ) -> None:
        """Create the feed. ``deliver`` retries a command until it has been applied, then calls the callback."""
        self._machine = machine
        self._views = views
        self._session = session
        self._push = push
        self._has_capacity = has_capacity
        self._deliver = deliver
        self._waiting: deque[tuple[str, str, str]] = deque()  # notification kind, run id, cause
        self._sent_runs: dict[str, None] = {}  # ids of the runs that this stream has sent to the holder
        self._allowance_waiting: set[str] = set()  # ids of the runs with a queued _ALLOWANCE notification

    @property
    def overfull(self) -> bool:
        return len(self._waiting) > WAITING_MAX

    def list_attached_runs(self) -> list[job_pb2.Run]:
        """Return the session's assigned runs for the attach response.

        Two kinds of runs are listed with only an id and a token, and are pushed in full later: at-most-once runs that
        are not yet marked as delivered (rule 5 in the module docstring), and runs beyond ATTACHED_BYTES_MAX.
        """
        runs: list[job_pb2.Run] = []
        size = 0
        for row in self._machine.session_runs(self._session):
            if row.claimed:
                # The attach response omits runs obtained with ClaimRun. If such a run was interrupted while no stream
                # was attached, push the interrupt now, so that the holder still learns of it.
                if row.interrupt_cause:
                    self._waiting.append((_STOPPED, row.run, row.interrupt_cause))
                self._queue_allowance(row)
                continue
            run = self._views.run(row)
            size += run.ByteSize()
            fits = not runs or size <= ATTACHED_BYTES_MAX  # The first run always fits.
            if row.undelivered or not fits:
                run = job_pb2.Run(run_id=row.run, token=row.token)
                self._queue_assignment(row)
            else:
                self._sent_runs[row.run] = None
            runs.append(run)
        return runs

    def on_event(self, event: Event) -> None:
        """Handle a run event of this session."""
        if event.kind is Kind.RUN_ASSIGNED:
            row = self._machine.run(event.run)
            if row is not None and not row.claimed:
                self._queue_assignment(row)
        elif event.kind is Kind.RUN_INTERRUPTED:
            row = self._machine.run(event.run)
            if row is None or not row.undelivered:  # an undelivered run gets its interrupt after it is delivered
                self._waiting.append((_STOPPED, event.run, event.cause))
        elif event.kind is Kind.RUN_SHARE_CHANGED:
            if (row := self._machine.run(event.run)) is not None:
                self._queue_allowance(row)
        elif reasons.parse(event.reason).unacknowledged:  # RUN_ENDED, without a report from the holder
            self._waiting.append((_LOST, event.run, event.cause))
        else:  # The holder has ended the run itself, so it needs no notification (rule 3).
            self._sent_runs.pop(event.run, None)
        self.send()

    def on_gap(self) -> None:
        """Compare the runs sent to the holder with the current state, and send the differences.

        Call this after this node has missed events.
        """
        rows = {row.run: row for row in self._machine.session_runs(self._session)}
        for run in self._sent_runs:
            if run not in rows:
                self._waiting.append((_LOST, run, "interrupted"))
        for row in rows.values():
            if row.run not in self._sent_runs and not row.claimed:
                self._queue_assignment(row)
            elif row.interrupt_cause:
                self._waiting.append((_STOPPED, row.run, row.interrupt_cause))
            self._queue_allowance(row)
        self.send()

    def _queue_allowance(self, row: Run) -> None:
        """Queue a changed allowance, once. A run that has not been sent yet will carry its allowance itself."""
        was_sent = row.claimed or row.run in self._sent_runs
        has_changed = row.change.version > 0
        if has_changed and was_sent and row.run not in self._allowance_waiting:
            self._allowance_waiting.add(row.run)
            self._waiting.append((_ALLOWANCE, row.run, ""))

    def _queue_assignment(self, row: Run) -> None:
        """Queue a run for its holder. An at-most-once run is first marked as delivered (rule 5)."""

        def on_delivered() -> None:
            self._waiting.append((_ASSIGNED, row.run, ""))
            # ``on_event`` holds back an interrupt while the run is undelivered, so send it now.
            current = self._machine.run(row.run)
            if current is not None and current.interrupt_cause:
                self._waiting.append((_STOPPED, row.run, current.interrupt_cause))
            self.send()

        if row.undelivered:
            command = DeliverRun(tenant=row.tenant, session=row.session, run=row.run, token=row.token)
            self._deliver(command, on_delivered)
        else:
            self._waiting.append((_ASSIGNED, row.run, ""))

    def send(self) -> None:
        """Send queued notifications while the outbox has capacity."""
        while self._waiting and self._has_capacity():
            what, run, cause = self._waiting.popleft()
            row = self._machine.run(run)
            if what == _ALLOWANCE:
                self._allowance_waiting.remove(run)
            if what == _LOST:
                self._sent_runs.pop(run, None)
                self._push(session_pb2.Push(run_lost=session_pb2.RunLost(run_id=run, cause=cause)))
            elif row is None or row.session != self._session:  # The run has ended meanwhile (rule 2).
                continue
            elif what == _ASSIGNED:
                self._sent_runs[run] = None
                self._push(session_pb2.Push(run_assigned=session_pb2.RunAssigned(run=self._views.run(row))))
            elif what == _ALLOWANCE:
                self._push(session_pb2.Push(share_changed=build_allowance_changed(self._machine, row)))
            else:
                self._push(session_pb2.Push(run_interrupted=build_run_interrupted(row, self._views.now_ms())))


def build_run_interrupted(run: Run, now_ms: int) -> session_pb2.RunInterrupted:
    """Build the notification that tells a holder to stop a run."""
    return session_pb2.RunInterrupted(
        run_id=run.run,
        cause=run.interrupt_cause,
        reason=run.interrupt_reason,
        switch_id=run.interrupt_switch,
        grace_ms=max(0, run.deadline_ms - now_ms),
        deadline_ms=run.deadline_ms,
    )


def build_allowance_changed(machine: Machine, run: Run) -> session_pb2.ShareChanged:
    return session_pb2.ShareChanged(run_id=run.run, share=run_allowance(machine, run))
