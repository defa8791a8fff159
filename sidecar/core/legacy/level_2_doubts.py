"""The doubts that clients of release 0.2.0 report as a final failure. level_2.py has the other rules of that level."""

from __future__ import annotations

from sidecar.core.coordination.commands import FailRecord
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.records import OldDoubts

_IN_DOUBT_PREFIX = "interrupted ("


class Level2Doubts(OldDoubts):
    def is_reported(self, command: FailRecord, record: Record) -> bool:
        return record.effect is not None and not command.retryable and command.error.startswith(_IN_DOUBT_PREFIX)

    def is_stored(self, record: Record) -> bool:
        is_unlinked_failure = record.effect is None and record.state is RecordState.FAILED
        return is_unlinked_failure and record.error.startswith(_IN_DOUBT_PREFIX)
