"""Effects with job scope in the test doubles: what the other occurrences of a job have done or requested."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from tenure.testing._fake.checks import Rejected, conflict
from tenure.v1 import dedup_pb2, job_pb2
from tenure.v1.dedup_pb2 import Record

_PRECEDENCE = (
    dedup_pb2.RECORD_STATE_COMPLETED,
    dedup_pb2.RECORD_STATE_UNKNOWN,
    dedup_pb2.RECORD_STATE_IN_PROGRESS,
    dedup_pb2.RECORD_STATE_FAILED,
)
_CLAIMS = {
    "doubt": "its outcome is in doubt",
    "approval": "it has requested the approval",
    "rejection": "its request for approval was rejected",
}


@dataclass
class Standing:
    """The latest run of an occurrence, and whether another can follow."""

    run: job_pb2.Run
    is_open: bool = True  # unfinished or held
    can_continue: bool = True  # also true if an operator can retry it
    open_requests: Collection[job_pb2.ActionRequest] = ()


class JobScope:
    def __init__(self, records: Mapping[str, Record]) -> None:
        self._records = records
        self.occurrences: dict[str, Standing] = {}  # by idempotency key
        self.requested: set[str] = set()  # the record keys of the approval requests with job scope

    def find_answer(self, run: job_pb2.Run, key: str) -> Record | None:
        """Return the record of another occurrence that keeps this one from trying the effect."""
        found = (each for each in self.list_records(run, key) if each.state in _PRECEDENCE)
        return min(found, key=lambda each: _PRECEDENCE.index(each.state), default=None)

    def find_claim(self, run: job_pb2.Run, key: str) -> Rejected | None:
        """Return EFFECT_CLAIMED if another occurrence has the effect in doubt, or has asked for its approval."""
        answer = self.find_answer(run, key)
        if answer is not None:
            return _claimed("doubt") if answer.state == dedup_pb2.RECORD_STATE_UNKNOWN else None
        has_own_decision = any(each.effect == key for each in run.decisions)
        if has_own_decision:
            return None
        for other, other_key in self._list_others(run, key):
            if any(each.effect == other_key for each in other.open_requests):
                return _claimed("approval")
            decision = next((each for each in reversed(other.run.decisions) if each.effect == other_key), None)
            if decision is None:
                continue
            is_rejected_for_job = not decision.approved and other_key in self.requested
            if other.is_open or is_rejected_for_job:
                return _claimed("approval" if decision.approved else "rejection")
        return None

    def count_unclear_tries(self, run: job_pb2.Run, key: str) -> int:
        """Return the highest attempt number with which another occurrence may have done the effect, or 0.

        A new try continues from that number, because the client calls an effect's lookup only after the first attempt.
        """
        records = self.list_records(run, key)
        repeatable = [each for each in records if each.owner_loss == dedup_pb2.OWNER_LOSS_POLICY_RETRY]
        return max((each.attempt for each in repeatable if not each.rejected), default=0)

    def is_taken_over(self, run: job_pb2.Run, key: str) -> bool:
        """Return whether another occurrence has done this effect for the whole job, or may be doing it."""
        other = self.find_answer(run, key)
        return other is not None and other.placement.job_scope and other.state != dedup_pb2.RECORD_STATE_FAILED

    def list_records(self, run: job_pb2.Run, key: str) -> list[Record]:
        """Return the other occurrences' records of an effect."""
        records = []
        for other, other_key in self._list_others(run, key):
            record = self._records.get(other_key)
            if record is None:
                continue
            # A record without job scope counts while its occurrence can continue. A deploy may have added the scope.
            if record.placement.job_scope or other.can_continue:
                records.append(record)
        return records

    def _list_others(self, run: job_pb2.Run, key: str) -> list[tuple[Standing, str]]:
        """Return the job's other occurrences, each with its key for the same effect."""
        suffix = key.removeprefix(run.idempotency_key)
        return [
            (other, occurrence + suffix)
            for occurrence, other in self.occurrences.items()
            if occurrence != run.idempotency_key and (other.run.tenant, other.run.job) == (run.tenant, run.job)
        ]


def _claimed(cause: str) -> Rejected:
    message = f"another occurrence of the job has claimed the effect: {_CLAIMS[cause]}"
    return conflict("EFFECT_CLAIMED", message, cause=cause)
