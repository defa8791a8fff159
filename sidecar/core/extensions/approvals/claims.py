"""Claims: what one occurrence's request for approval means for the others, if the effect has job scope.

Rules
  * A request claims its effect while it is open or approved, and its occurrence is unfinished or held. After an expiry
    or any other end of that occurrence, the next one asks again. Otherwise nobody might ever do the work.
  * A person's rejection stands for the whole job for 30 days, whatever the arguments of later calls. It is a failed
    record, so an operator can lift it by forgetting that record. A later approval lifts it too.
  * A request from before the effect had job scope claims it as well, but its rejection ends with its occurrence.
  * No claim stops an occurrence for which a person has decided about the effect.

Terms
  * An action has an ``actor`` only if a person has rejected it.
"""

from __future__ import annotations

from hashlib import blake2b

from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.extensions.approvals.action_rows import Action
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import UNFINISHED, Occurrence, OccurrenceKey, progress_key, row_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.job_scope import reject_as_claimed
from sidecar.core.jobs.runs.scope_index import ScopeIndex, ScopeKey
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.ordering import unindex
from sidecar.core.kernel.results import Rejected

ActionKey = tuple[OccurrenceKey, str]


class Claims:
    def __init__(self, context: Context) -> None:
        self._records = context.part(JobRecords)
        self._occurrences = context.part(Occurrences)
        self._index = context.part(ScopeIndex)
        # Derived: the actions that name their effect and have not expired.
        self._by_scope: dict[ScopeKey, dict[ActionKey, Action]] = {}
        self._scopes: dict[ActionKey, ScopeKey] = {}

    def put(self, action: Action) -> None:
        """Index an action by its effect, so that other occurrences find its claim. An expired one claims nothing."""
        self.remove(action)
        if action.effect and not action.is_expired:
            scope = self._index.scope_of(progress_key(self._occurrences.table[action.occurrence]), action.effect)
            self._scopes[action.occurrence, action.key] = scope
            self._by_scope.setdefault(scope, {})[action.occurrence, action.key] = action

    def remove(self, action: Action) -> None:
        if scope := self._scopes.pop((action.occurrence, action.key), None):
            unindex(self._by_scope, scope, (action.occurrence, action.key))

    def on_decided(self, action: Action) -> None:
        """Store the rejection of an effect with job scope for the whole job. An approval lifts an earlier rejection."""
        scope = self._scopes.get((action.occurrence, action.key))
        if scope is None or not action.job_scope:
            return
        tenant, _, _ = scope
        self._records.discard(tenant, _rejection_key(scope))
        if not action.approved:
            error = f"{action.actor} has rejected the effect {action.effect}"
            self._records.add_rejection(_rejection_key(scope), action.occurrence, error)

    def find(self, row: Occurrence, key: str) -> Rejected | None:
        """Return a rejection if another occurrence has claimed the effect ``key``, or a person has rejected it."""
        scope = self._index.scope_of(progress_key(row), key)
        actions = [action for _, action in sorted(self._by_scope.get(scope, {}).items())]
        if any(each.occurrence == row_key(row) for each in actions):
            return None  # The occurrence has its own decision about this effect, which takes precedence.

        for action in actions:
            other = self._occurrences.table[action.occurrence]
            is_rejected = bool(action.actor)
            if is_rejected and action.job_scope:
                continue  # This rejection has a record, which an operator can remove. That record is checked below.
            is_unfinished = other.state in UNFINISHED and not self._occurrences.is_ending(other)
            if is_unfinished or other.held:
                return reject_as_claimed("rejection" if is_rejected else "approval", action.occurrence, key="")

        # No open occurrence claims the effect, but an earlier rejection may still stand.
        record = self._records.find(row.tenant, _rejection_key(scope))
        if record is None or record.rejected_for is None or record.state is not RecordState.FAILED:
            return None
        return reject_as_claimed("rejection", record.rejected_for, record.key)


def _rejection_key(scope: ScopeKey) -> str:
    return "rejection-" + blake2b("\0".join(scope).encode(), digest_size=16).hexdigest()
