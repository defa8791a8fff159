"""Runs in the fake sidecar: checkpoints, steps and reports."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from tenure.testing._fake.checks import FEATURE_LEVEL, STORED_BYTES_MAX, check_key, check_size, conflict, not_found
from tenure.testing._fake.records import FakeRecords
from tenure.testing._fake.run_caps import RunCap, describe
from tenure.testing._fake.sessions import Session
from tenure.v1 import budget_pb2, dedup_pb2, job_pb2, session_pb2


def store_step(steps: dict[str, job_pb2.GetStepResponse], request: job_pb2.SaveStepRequest, now_ms: int) -> None:
    """Save a step among those of its occurrence. The first stored result is kept."""
    step = steps.setdefault(request.key, job_pb2.GetStepResponse(position=len(steps)))
    if not step.HasField("result"):
        step.MergeFrom(job_pb2.GetStepResponse(result=None if request.not_stored else request.result, saved_ms=now_ms))


class FakeRuns(FakeRecords):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.runs: dict[str, job_pb2.Run] = {}
        # The ids of runs that an attach response lists only in summary, with just their id and fencing token.
        self.in_short: set[str] = set()
        self.reports: list[tuple[str, Any]] = []  # pairs of "complete", "fail" or "acknowledge" and the request
        # The saved steps, by the occurrence's idempotency key and the step's key.
        self.steps: dict[str, dict[str, job_pb2.GetStepResponse]] = {}
        # Test callbacks, by run id. If a callback ends the run, the operation that triggered it is rejected.
        self.on_checkpoint: dict[str, Callable[[job_pb2.Run], object]] = {}  # called after the checkpoint is stored
        self.on_step: dict[str, Callable[[job_pb2.Run], object]] = {}  # called after the step is stored
        self.on_effect: dict[str, Callable[[job_pb2.Run], object]] = {}  # called before a finished effect is recorded
        self.caps: dict[str, RunCap] = {}  # by run id
        self.budgets: dict[str, dict[str, int]] = {}  # by run id. Without an entry, the allowance cannot grow.
        self._effects: dict[str, str] = {}  # maps an effect's record key to its occurrence's idempotency key

    def _fill_attached(self, session: Session, attached: session_pb2.Attached) -> None:
        super()._fill_attached(session, attached)
        for run in self.runs.values():
            if run.session_id == session.session_id:
                short = run.run_id in self.in_short
                attached.runs.append(job_pb2.Run(run_id=run.run_id, token=run.token) if short else run)

    def end_session(self, session_id: str) -> None:
        super().end_session(session_id)
        for run in [run for run in self.runs.values() if run.session_id == session_id]:
            self._end_run(run, "lost", job_pb2.FailRunRequest())

    def _end_run(self, run: job_pb2.Run, how: str, report: Any) -> None:
        del self.runs[run.run_id]
        self.budgets.pop(run.run_id, None)
        if (cap := self.caps.pop(run.run_id, None)) is not None and report.HasField("spent"):
            cap.count(report.spent, final=True)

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

    def _on_record_begun(self, record: dedup_pb2.Record, session: Session, request: Any) -> None:
        if (run := self._run_of_effect(session.session_id, record.key)) is not None:
            record.run_token = run.token
            if not record.job and request.placement.ListFields():
                record.placement.CopyFrom(request.placement)
            record.job, record.due_wall_ms, record.sequence = run.job, run.due_wall_ms, run.sequence
            self._effects[record.key] = run.idempotency_key

    def _complete_record(self, session: Session, number: int, request: dedup_pb2.CompleteRecordRequest) -> Any:
        run = self._run_of_effect(session.session_id, request.key)
        if run is not None and run.run_id in self.on_effect:
            self.on_effect[run.run_id](run)
        return super()._complete_record(session, number, request)

    def effects(self, idempotency_key: str) -> list[dedup_pb2.Record]:
        """Return the effects of an occurrence."""
        return [record for key, record in self.records.items() if self._effects.get(key) == idempotency_key]

    def effects_in_doubt(self, idempotency_key: str) -> list[dedup_pb2.Record]:
        """Return the effects of an occurrence that are in doubt."""
        return [record for record in self.effects(idempotency_key) if record.state == dedup_pb2.RECORD_STATE_UNKNOWN]

    # ---- operations --------------------------------------------------------------------------------------------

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
        if run.run_id in hooks:
            hooks[run.run_id](run)
            self._find_run(run.run_id)

    async def _call_get_run(self, request: job_pb2.GetRunRequest, context: Any) -> Any:
        return job_pb2.GetRunResponse(run=self._find_run(request.run_id))

    def _checkpoint_run(self, session: Session, number: int, request: job_pb2.CheckpointRunRequest) -> Any:
        check_size(request.state, "state", STORED_BYTES_MAX)
        run = self._own_run(session, request)
        if run.interrupted:
            raise conflict("RUN_INTERRUPTED", f"run {run.run_id} was interrupted")
        if request.state != run.checkpoint or not run.checkpoint_revision:
            run.checkpoint, run.checkpoint_revision = request.state, self._next_revision()
        self._call_hook(self.on_checkpoint, run)
        return job_pb2.CheckpointRunResponse()

    def _save_step(self, session: Session, number: int, request: job_pb2.SaveStepRequest) -> Any:
        check_key(request.key)
        for name, maximum in (("name", 128), ("detail", 256), ("not_stored", 256), ("result", STORED_BYTES_MAX)):
            check_size(getattr(request, name), name, maximum)
        run = self._own_run(session, request)
        store_step(self.steps.setdefault(run.idempotency_key, {}), request, self.wall_ms())
        self._call_hook(self.on_step, run)
        return job_pb2.SaveStepResponse()

    def _get_step(self, session: Session, number: int, request: job_pb2.GetStepRequest) -> Any:
        check_key(request.key)
        run = self._find_run(request.run_id)
        return self.steps.get(run.idempotency_key, {}).get(request.key, job_pb2.GetStepResponse())

    def _extend_share(self, session: Session, number: int, request: budget_pb2.ExtendShareRequest) -> Any:
        """Accept a report, and extend the allowance within the job's own cap and the budget of the test."""
        run, needed = self._find_run(request.run_id), request.needed
        cap, share = self.caps.get(run.run_id) or RunCap(), run.share
        allowed = {unit: getattr(share, unit) for unit in ("usd_micros", "tokens") if share.HasField(unit)}
        cap.count(request.spent)
        if option := cap.exceeded_option(needed):
            cap.reached = True
            return budget_pb2.ExtendShareResponse(share=share, refused_by=option, explanation=describe(option))
        cap.reached = cap.reached and all(getattr(needed, unit) <= amount for unit, amount in allowed.items())
        if any(getattr(needed, unit) > amount for unit, amount in self.budgets.get(run.run_id, allowed).items()):
            return budget_pb2.ExtendShareResponse(
                share=share, refused_by="test", explanation="the budget of this test is exhausted"
            )
        cap.count(needed)
        for unit in cap.left:
            setattr(share, unit, max(getattr(share, unit), getattr(needed, unit)))
        return budget_pb2.ExtendShareResponse(share=share)

    def assign_capped(
        self, session_id: str, job: str, cap: RunCap, budget: dict[str, int], **fields: Any
    ) -> job_pb2.Run:
        """Assign a run under its job's own cap. ``budget`` is the most that the test lets it spend, by unit."""
        run = self.assign(session_id, job, share=cap.share(budget), **fields)
        self.caps[run.run_id], self.budgets[run.run_id] = cap, budget
        return run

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
        self._end_run(run, how, request)
        return response

    # ---- for tests ---------------------------------------------------------------------------------------------

    def assign(self, session_id: str, job: str = "digest", *, push: bool = True, **fields: Any) -> job_pb2.Run:
        self.last_token += 1
        values: dict[str, Any] = {
            "run_id": f"r{self.last_token}", "tenant": "default", "job": job, "session_id": session_id,
            "token": self.last_token, "attempt": 1, "due_wall_ms": 1_700_000_000_000, "remaining_ms": 3_600_000,
            "idempotency_key": f"job/{job}/1700000000000", **fields,
        }  # fmt: skip
        values.setdefault("feature_level", FEATURE_LEVEL)
        values.setdefault("may_have_steps", values["idempotency_key"] in self.steps)
        run = self.runs[values["run_id"]] = job_pb2.Run(**values)
        effects = self.effects(run.idempotency_key)
        run.MergeFrom(job_pb2.Run(has_effects=bool(effects), has_path=any(e.placement.decorated for e in effects)))
        if push:
            self.tell(session_id, run_assigned=session_pb2.RunAssigned(run=run))
        return run

    def interrupt(self, run: job_pb2.Run, cause: str = "killed", grace_ms: int = 10_000) -> None:
        run.interrupted, run.interrupt_cause = True, cause
        message = session_pb2.RunInterrupted(
            run_id=run.run_id, cause=cause, reason="test", grace_ms=grace_ms, switch_id="k1"
        )
        self.tell(run.session_id, run_interrupted=message)

    def lose(self, run: job_pb2.Run, cause: str = "timeout") -> None:
        """End a run without a report from its holder."""
        self.tell(run.session_id, run_lost=session_pb2.RunLost(run_id=run.run_id, cause=cause))
        self._end_run(run, "lost", job_pb2.FailRunRequest())

    def reported(self, run: job_pb2.Run) -> list[str]:
        return [what for what, request in self.reports if request.run_id == run.run_id]
