"""The approval requests of triggered runs in the fake sidecar.

A test that has no approver needs them approved at once. They stay open if the job has a budget or an approval policy,
or once the test has listed requests.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from tenure.testing._fake.budgets import FakeBudgets
from tenure.testing._fake.checks import DAY_MS, not_found
from tenure.testing._fake.history import History
from tenure.testing._fake.lifecycle import Report
from tenure.v1 import approval_pb2, job_pb2


class FakeApprovals(FakeBudgets):
    _has_approver = False

    def _end_run(self, run: job_pb2.Run, report: Report | None) -> None:
        history = next((each.history for each in self._triggered if each.history.run is run), None)
        if history is None:
            super()._end_run(run, report)
            return
        spec = history.spec
        history.has_approver = self._has_approver or bool(spec.budget) or spec.HasField("approval")
        super()._end_run(run, report)
        within_ms = spec.approval.within_ms or DAY_MS
        history.decide_by_ms = self.wall_ms() + within_ms
        for approval_id in history.open_requests:
            self._schedule_after(within_ms, partial(self._decide, history, approval_id, approved=False))

    def _decide(self, history: History, approval_id: str, **decision: Any) -> None:
        if action := history.open_requests.pop(approval_id, None):
            history.run.decisions.add(key=action.key, effect=action.effect, **decision)
            self._dispatch()

    async def _call_list_approvals(self, request: approval_pb2.ListApprovalsRequest, context: Any) -> Any:
        """List the tenant's requests. The client applies the other filters again."""
        self._has_approver = True
        found = [
            approval_pb2.Approval(
                approval_id=approval_id,
                job=each.occurrence.job,
                due_wall_ms=each.occurrence.due_wall_ms,
                cause=approval_pb2.APPROVAL_CAUSE_ACTION,
                explanation=each.occurrence.error,
                function=action.function,
                arguments=action.arguments,
                deadline_wall_ms=each.history.decide_by_ms,
            )
            for each in self._triggered
            if each.occurrence.tenant == request.tenant
            for approval_id, action in each.history.open_requests.items()
        ]
        return approval_pb2.ListApprovalsResponse(approvals=sorted(found, key=lambda each: each.deadline_wall_ms))

    async def _call_decide_approval(self, request: approval_pb2.DecideApprovalRequest, context: Any) -> Any:
        for each in self._triggered:
            if each.occurrence.tenant == request.tenant and request.approval_id in each.history.open_requests:
                approved = request.decision == job_pb2.DECISION_APPROVE
                who = {} if approved else {"actor": request.actor, "reason": request.reason}
                self._decide(each.history, request.approval_id, approved=approved, **who)
                return approval_pb2.DecideApprovalResponse()
        raise not_found("APPROVAL_NOT_FOUND", f"there is no open approval request {request.approval_id}")
