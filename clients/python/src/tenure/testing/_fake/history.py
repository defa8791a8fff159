"""One occurrence in a test double: its latest run, and the facts about its attempts that decide what follows."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from hashlib import blake2b
from typing import Any

from tenure._api.jobs.checks import HOUR_MS
from tenure.testing._fake.lifecycle import RETRYING, SUCCEEDED, Attempt, Outcome, Report, decide_outcome
from tenure.testing._fake.run_caps import RunCap
from tenure.testing._fake.specs import time_zone
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2

RESTARTS_MAX = 25
_NOT_DONE = (dedup_pb2.RECORD_STATE_RETRYABLE, dedup_pb2.RECORD_STATE_FAILED)


def first_run(job: str, spec: job_pb2.JobSpec, due_ms: int, sequence: int = 0, group: str = "") -> job_pb2.Run:
    """Return a run with the fields that are the same for all attempts of an occurrence."""
    digest = blake2b(f"{job}\0{due_ms}\0{sequence}".encode(), digest_size=12).hexdigest()
    name = re.sub("[^A-Za-z0-9]", "-", job[:40]).strip("-") or "job"
    local = datetime.fromtimestamp(due_ms / 1000, time_zone(spec.schedule.zone))
    return job_pb2.Run(
        tenant="default",
        job=job,
        attempt=1,
        due_wall_ms=due_ms,
        sequence=sequence,
        group=group,
        may_overlap=bool(group),
        origin=job_pb2.OCCURRENCE_ORIGIN_TRIGGER if sequence else job_pb2.OCCURRENCE_ORIGIN_SCHEDULE,
        idempotency_key=f"{name}-{due_ms}-{digest}",
        zone=spec.schedule.zone or "UTC",
        due_local=local.isoformat(timespec="milliseconds"),
        payload=spec.payload,
        remaining_ms=spec.timeout_ms or HOUR_MS,
        at_most_once=spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE,
    )


@dataclass(eq=False)
class History:
    store: Store
    spec: job_pb2.JobSpec
    run: job_pb2.Run  # the latest run. It carries the checkpoint to the next one.
    cap: RunCap = field(default_factory=RunCap)
    attempts: list[Attempt] = field(default_factory=list)  # since the trigger or the last retry by command
    deadline: float = float("inf")  # of the latest run, on `tenure.now()`
    approve: Callable[[str, Any], object] = lambda _function, _arguments: True
    requests: list[tuple[str, Any]] = field(default_factory=list)  # the function and arguments of each approval request
    has_approver: bool = False  # True if requests stay open, and `approve` is not asked
    open_requests: dict[str, job_pb2.ActionRequest] = field(default_factory=dict)  # by approval id
    decide_by_ms: int = 0

    @property
    def outcome(self) -> Outcome:
        return decide_outcome(self.spec, self.attempts)

    def start_attempt(self, token: int, session_id: str = "") -> job_pb2.Run:
        """Derive the next run from the latest one, and return it."""
        run = copy.deepcopy(self.run)
        self.run = run
        has_run_before = run.token != 0
        if has_run_before:
            run.attempt += 1
        run.run_id = f"r{token}"
        run.token = token
        run.session_id = session_id
        run.interrupted = False
        run.interrupt_cause = ""
        run.ClearField("share")
        run.MergeFrom(job_pb2.Run(share=self.cap.share()))  # Unlike CopyFrom, this accepts None as the allowance.
        self.store.announce_progress(run)
        self.attempts.append(Attempt())
        return run

    def end_attempt(self, report: Report | None) -> Attempt:
        """Record the facts about the latest run. ``report`` is None if its holder was lost."""
        if report is not None and report.HasField("spent"):
            self.cap.count(report.spent, final=True)
        last = self.attempts[-1]
        key = self.run.idempotency_key
        effects = [each for each in self.store.effects(key) if not each.placement.whole_path]
        last.report = report
        last.cause = self.run.interrupt_cause
        last.over_cap = self.cap.reached
        last.cap_error = self.cap.error
        last.in_doubt = bool(self.store.effects_in_doubt(key))
        earlier = self.attempts[:-1]
        recent = earlier[-RESTARTS_MAX:]
        last.may_restart = sum(each.only_replayed for each in recent) < RESTARTS_MAX
        last.not_done = self._count_not_done()
        last.progress = (self.run.checkpoint_revision, len(self.store.steps.get(key, ())), len(effects))
        if last.waits and self.spec.delivery != job_pb2.DELIVERY_AT_MOST_ONCE:
            self._decide_requests(last.failure)
        outcome = self.outcome

        # The job's other occurrences need these facts for their effects with job scope.
        standing = self.store.scope.occurrences[key]
        standing.open_requests = self.open_requests.values()
        standing.is_open = outcome.state == RETRYING or outcome.held
        standing.can_continue = outcome.state != SUCCEEDED or last.not_done > 0
        return last

    def _decide_requests(self, report: job_pb2.FailRunRequest) -> None:
        """Open each approval request, or answer it with the test's ``approve``. The next run gets the decisions."""
        for action in report.actions:
            arguments = json.loads(action.arguments)
            self.requests.append((action.function, arguments))
            if action.job_scope:
                self.store.scope.requested.add(action.effect)
            if self.has_approver:
                self.open_requests[f"a{self.run.token}-{len(self.requests)}"] = action
                continue
            approved = bool(self.approve(action.function, arguments))
            actor = "" if approved else "test"
            self.run.decisions.add(key=action.key, approved=approved, actor=actor, effect=action.effect)

    def _count_not_done(self) -> int:
        """Count the effects that have failed, or were approved and never begun, unless another occurrence has them."""
        effects = self.store.effects(self.run.idempotency_key)
        # An effect with `stands_for` was held before its function ran, so it has not failed.
        failed = {each.key for each in effects if each.state in _NOT_DONE and not each.placement.stands_for}
        approved = {each.effect for each in self.run.decisions if each.approved and each.effect}
        possibly_done = {each.key for each in effects if each.state not in _NOT_DONE}
        not_done = failed | (approved - possibly_done)
        return sum(not self.store.scope.is_taken_over(self.run, key) for key in not_done)

    def retry(self) -> None:
        """Give an occurrence that has ended all its attempts again, as ``job retry`` does."""
        if self.attempts and self.outcome.state == SUCCEEDED:
            self.run.succeeded_token = self.run.token
        for expired in [each for each in self.run.decisions if not each.approved and not each.actor]:
            self.run.decisions.remove(expired)
        self.run.retries += 1
        self.attempts = []

    def continue_if_resolved(self) -> bool:
        """End a hold for effects in doubt if none is left. Return True if that has changed the outcome."""
        if not self.outcome.awaits_effects or self.store.effects_in_doubt(self.run.idempotency_key):
            return False
        self.attempts[-1].in_doubt = False
        self.attempts[-1].skipped_effect = True
        return True
