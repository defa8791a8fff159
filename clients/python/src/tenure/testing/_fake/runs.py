"""Runs in the fake sidecar: checkpoints, steps and reports."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from tenure._base import clock
from tenure.testing._fake.checks import STORED_BYTES_MAX, check_key, check_sizes, conflict, not_found
from tenure.testing._fake.history import History
from tenure.testing._fake.lifecycle import TIMEOUT, Report
from tenure.testing._fake.records import FakeRecords
from tenure.testing._fake.run_caps import RunCap, amounts_of
from tenure.testing._fake.sessions import Session
from tenure.v1 import budget_pb2, dedup_pb2, job_pb2, session_pb2


class FakeRuns(FakeRecords):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.runs: dict[str, job_pb2.Run] = {}
        # The ids of runs that an attach response lists only in summary, with just their id and fencing token.
        self.in_short: set[str] = set()
        self.reports: list[tuple[str, Any]] = []  # pairs of "complete", "fail" or "acknowledge" and the request
        # Test callbacks, by run id. If a callback ends the run, the operation that triggered it is rejected.
        self.on_checkpoint: dict[str, Callable[[job_pb2.Run], object]] = {}  # called after the checkpoint is stored
        self.on_step: dict[str, Callable[[job_pb2.Run], object]] = {}  # called after the step is stored
        self.on_effect: dict[str, Callable[[job_pb2.Run], object]] = {}  # called before a finished effect is recorded
        self._histories: dict[str, History] = {}  # by run id. A run from `assign` has none.

    def _fill_attached(self, session: Session, attached: session_pb2.Attached) -> None:
        super()._fill_attached(session, attached)
        for run in self.runs.values():
            if run.session_id == session.session_id:
                short = run.run_id in self.in_short
                attached.runs.append(job_pb2.Run(run_id=run.run_id, token=run.token) if short else run)

    def end_session(self, session_id: str) -> None:
        super().end_session(session_id)
        for run in [run for run in self.runs.values() if run.session_id == session_id]:
            self._end_run(run, report=None)

    def _end_run(self, run: job_pb2.Run, report: Report | None) -> None:
        del self.runs[run.run_id]
        if (history := self._histories.pop(run.run_id, None)) is not None:
            # A real sidecar would have interrupted the run at its deadline. Here the client cancels the handler itself.
            if clock.now() >= history.deadline and not run.interrupt_cause:
                run.interrupt_cause = TIMEOUT
            history.end_attempt(report)

    def start_run(self, session_id: str, history: History) -> job_pb2.Run:
        """Assign the next attempt of an occurrence to a session."""
        self.last_token += 1
        run = history.start_attempt(self.last_token, session_id)
        self.runs[run.run_id] = run
        self._histories[run.run_id] = history
        history.deadline = clock.now() + run.remaining_ms / 1000
        self.tell(session_id, run_assigned=session_pb2.RunAssigned(run=run))
        return run

    def _kill(self, job: str) -> None:
        super()._kill(job)
        for run in list(self.runs.values()):
            if job in ("", run.job):
                self.interrupt(run)

    # ---- effects -----------------------------------------------------------------------------------------------

    def _run_of_effect(self, session_id: str, key: str) -> job_pb2.Run | None:
        for run in self.runs.values():
            if run.session_id == session_id and key.startswith((f"{run.idempotency_key}-", f"{run.idempotency_key}/")):
                return run
        return None

    def _complete_record(self, session: Session, number: int, request: dedup_pb2.CompleteRecordRequest) -> Any:
        run = self._run_of_effect(session.session_id, request.key)
        if run is not None and run.run_id in self.on_effect:
            self.on_effect[run.run_id](run)
        return super()._complete_record(session, number, request)

    # ---- operations --------------------------------------------------------------------------------------------

    def _check_not_replayed(self, record: dedup_pb2.Record) -> None:
        if record.state != dedup_pb2.RECORD_STATE_COMPLETED or not record.placement.decorated:
            return
        for run in self.runs.values():
            if run.idempotency_key == self.store.occurrence_of.get(record.key) and run.token != record.run_token:
                raise conflict("RUN_ACTIVE", f"run {run.run_id} may replay the record: forget it when that has ended")

    def _find_run(self, run_id: str) -> job_pb2.Run:
        if run_id not in self.runs:
            raise not_found("RUN_NOT_FOUND", f"run {run_id} has ended")
        return self.runs[run_id]

    def _own_run(self, session: Session, request: Any) -> job_pb2.Run:
        run = self._find_run(request.run_id)
        if run.token != request.token or run.session_id != session.session_id:
            raise conflict("RUN_STALE", f"run {run.run_id} belongs to another holder")
        return run

    def _call_hook(self, hooks: dict[str, Callable[[job_pb2.Run], object]], run: job_pb2.Run) -> None:
        """Call the test's callback for a run, if any. Reject the operation if the callback has ended the run."""
        if run.run_id in hooks:
            hooks[run.run_id](run)
            self._find_run(run.run_id)

    async def _call_get_run(self, request: job_pb2.GetRunRequest, context: Any) -> Any:
        return job_pb2.GetRunResponse(run=self._find_run(request.run_id))

    def _checkpoint_run(self, session: Session, number: int, request: job_pb2.CheckpointRunRequest) -> Any:
        check_sizes(request, state=STORED_BYTES_MAX)
        run = self._own_run(session, request)
        self.store.save_checkpoint(run, request.state)
        self._call_hook(self.on_checkpoint, run)
        return job_pb2.CheckpointRunResponse()

    def _save_step(self, session: Session, number: int, request: job_pb2.SaveStepRequest) -> Any:
        check_key(request.key)
        check_sizes(request, name=128, detail=256, not_stored=256, result=STORED_BYTES_MAX)
        run = self._own_run(session, request)
        self.store.save_step(run, request)
        if not request.journal_page:
            self._call_hook(self.on_step, run)
        return job_pb2.SaveStepResponse()

    def _report_calls(self, session: Session, number: int, request: job_pb2.ReportCallsRequest) -> Any:
        if (history := self._histories.get(request.run_id)) is not None:
            rejected = {each.effect for each in history.run.decisions if not each.approved and each.actor}
            history.attempts[-1].is_rejected |= any(call.fatal and call.key in rejected for call in request.calls)
        return job_pb2.ReportCallsResponse()

    def _get_step(self, session: Session, number: int, request: job_pb2.GetStepRequest) -> Any:
        check_key(request.key)
        return self.store.read_steps(self._find_run(request.run_id), request)

    def _extend_share(self, session: Session, number: int, request: budget_pb2.ExtendShareRequest) -> Any:
        run = self._find_run(request.run_id)
        history = self._histories.get(request.run_id)
        # A run from `assign` has no history. Its first allowance is then all that it may spend.
        cap = RunCap(budget=amounts_of(run.share)) if history is None else history.cap
        refused_by, explanation = cap.extend(run.share, request)
        return budget_pb2.ExtendShareResponse(share=run.share, refused_by=refused_by, explanation=explanation)

    def _complete_run(self, session: Session, number: int, request: job_pb2.CompleteRunRequest) -> Any:
        return self._report("complete", session, request, job_pb2.CompleteRunResponse())

    def _fail_run(self, session: Session, number: int, request: job_pb2.FailRunRequest) -> Any:
        return self._report("fail", session, request, job_pb2.FailRunResponse())

    def _acknowledge_interrupt(
        self, session: Session, number: int, request: job_pb2.AcknowledgeInterruptRequest
    ) -> Any:
        return self._report("acknowledge", session, request, job_pb2.AcknowledgeInterruptResponse())

    def _report(self, how: str, session: Session, request: Any, response: Any) -> Any:
        run = self._own_run(session, request)
        self.reports.append((how, request))
        self._end_run(run, request)
        return response

    # ---- for tests ---------------------------------------------------------------------------------------------

    def assign(self, session_id: str, job: str = "digest", *, push: bool = True, **fields: Any) -> job_pb2.Run:
        """Give a session a run that belongs to no occurrence. ``fields`` replace the run's defaults."""
        self.last_token += 1
        values: dict[str, Any] = {
            "run_id": f"r{self.last_token}", "tenant": "default", "job": job, "session_id": session_id,
            "token": self.last_token, "attempt": 1, "due_wall_ms": 1_700_000_000_000, "remaining_ms": 3_600_000,
            "idempotency_key": f"job/{job}/1700000000000", **fields,
        }  # fmt: skip
        run = job_pb2.Run(**values)
        self.runs[values["run_id"]] = run
        self.store.announce_progress(run)
        if push:
            self.tell(session_id, run_assigned=session_pb2.RunAssigned(run=run))
        return run

    def interrupt(self, run: job_pb2.Run, cause: str = "killed", grace_ms: int = 10_000) -> None:
        run.interrupted = True
        run.interrupt_cause = cause
        message = session_pb2.RunInterrupted(
            run_id=run.run_id, cause=cause, reason="test", grace_ms=grace_ms, switch_id="k1"
        )
        self.tell(run.session_id, run_interrupted=message)

    def lose(self, run: job_pb2.Run, cause: str = "timeout") -> None:
        """End a run without a report from its holder."""
        self.tell(run.session_id, run_lost=session_pb2.RunLost(run_id=run.run_id, cause=cause))
        self._end_run(run, report=None)

    def reported(self, run: job_pb2.Run) -> list[str]:
        return [what for what, request in self.reports if request.run_id == run.run_id]
