"""The size limits and ranges of command fields, and the annotated types that carry them.

The services quote these bounds in their error messages, and the state machine enforces them again (commands.py).
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from sidecar.core.kernel.levels import Feature

TTL_MIN_MS = 500
TTL_MAX_MS = 3_600_000
TTL_DEFAULT_MS = 15_000
DISCONNECT_GRACE_DEFAULT_MS = 1_000
LOCK_DELAY_MAX_MS = 3_600_000
WAIT_MAX_MS = 86_400_000
CAPACITY_MAX = 10_000
PRIORITY_MIN = -100
PRIORITY_MAX = 100
RETENTION_MIN_MS = 1_000
RETENTION_MAX_MS = 90 * 86_400_000
RETENTION_DEFAULT_MS = 86_400_000
# How long a record is kept if its caller chose no retention and the table has plenty of capacity. The time is long
# because duplicate messages about payments and emails can arrive days later.
RETENTION_LONG_MS = 30 * 86_400_000
NAME_BYTES_MAX = 256
URL_BYTES_MAX = 1_024
# The latest supported time: the last millisecond of the year 9998, so that adding a day still gives a valid date.
WALL_MAX_MS = 253_370_764_799_999
JOB_NAME_BYTES_MAX = 128
KEY_BYTES_MAX = 512
KEY_WORDS_BYTES_MAX = 192
TENANT_BYTES_MAX = 64
REQUEST_ID_BYTES_MAX = 128
RUN_ID_BYTES_MAX = 64
METADATA_BYTES_MAX = 1_024
INFO_FIELD_BYTES_MAX = 128
LABELS_MAX = 16
OWNER_BYTES_MAX = 256
RUNBOOK_BYTES_MAX = 1_024
TERM_ERROR_BYTES_MAX = 1_024
LEASE_CHECKPOINT_BYTES_MAX = 16_384
SEQUENCE_MAX = 2**63 - 1
STOP_TIMEOUT_MAX_MS = 3_600_000
CANCELLED_WAITS_MAX = 1_000
STALLS_MAX = 32
STALL_DETAIL_BYTES_MAX = 256
FINGERPRINT_BYTES_MAX = 64
KEY_DEFINITION_BYTES_MAX = 64
INSIDE_BYTES_MAX = 1_024
ARGUMENT_DIGESTS_BYTES_MAX = 128
INPUT_DIGESTS_BYTES_MAX = 2_048
ERROR_BYTES_MAX = 4_096
ACTOR_BYTES_MAX = 128
REASON_BYTES_MAX = 1_024
# How far a caller's clock may be ahead of the cluster's clock.
CLOCK_DIFFERENCE_MAX_MS = 300_000
APPLY_JOBS_MAX = 1_000
SETTLEMENTS_MAX = 2_000
# The most due times of one job in one scheduling decision (``Settlement``). The leader's next decision covers the rest.
DUE_MAX = 1_000
SHORTENED_MAX = 20
BACKFILL_MAX = 1_000
SERVED_JOBS_MAX = 1_000
SLOTS_MAX = 1_000
QUOTAS_MAX = 32
NODES_MAX = 64
TRUSTED_MAX = 100
DETAIL_BYTES_MAX = 4_096
# The actions of one report. Their total size fits into one log entry.
ACTIONS_MAX = 1_000
ACTIONS_BYTES_MAX = 800_000
ACTION_KEY_BYTES_MAX = 64
NOT_KEPT_BYTES_MAX = 256
STEP_DURATION_MAX_MS = 366 * 86_400_000
# in one report
CALLS_MAX = 1_000
CALLS_BYTES_MAX = 800_000
FINAL_CALLS_MAX = 30  # in the report of a success
FINAL_CALLS_BYTES_MAX = 30_000
RETRY_AFTER_MAX_MS = 86_400_000
DELAY_MAX_MS = 30 * 86_400_000  # that a handler requests. It was RETRY_AFTER_MAX_MS before TRUE_TIMES.
HOLD_MAX_MS = 86_400_000
SWITCH_EXPIRY_MIN_MS = 1_000
SWITCH_EXPIRY_MAX_MS = 31 * 86_400_000
TOKEN_EXPIRY_MAX_MS = 366 * 86_400_000
RAISE_MIN_MS = 1_000
RAISE_MAX_MS = 31 * 86_400_000
TZDATA_BYTES_MAX = 64
TRACEPARENT_BYTES = 55
# The upper bound for counts, revisions and sequence numbers in a command.
COUNT_MAX = 2**62


class Bound(NamedTuple):
    """The allowed range of a field: the value of a number, or the size in bytes of a UTF-8 string or a payload.

    ``later`` holds (feature level, upper bound) pairs. Each raises the upper bound from that level on.
    """

    low: int
    high: int
    later: tuple[tuple[int, int], ...] = ()

    def high_at(self, level: int) -> int:
        """Return the upper bound at a feature level."""
        raised_bounds = [high for since, high in self.later if since <= level]
        return max([self.high, *raised_bounds])


Tenant = Annotated[str, Bound(0, TENANT_BYTES_MAX)]
Name = Annotated[str, Bound(0, NAME_BYTES_MAX)]
SessionId = Annotated[str, Bound(0, NAME_BYTES_MAX)]
JobName = Annotated[str, Bound(0, JOB_NAME_BYTES_MAX)]
Key = Annotated[str, Bound(0, KEY_BYTES_MAX)]
Info = Annotated[str, Bound(0, INFO_FIELD_BYTES_MAX)]
Metadata = Annotated[str, Bound(0, METADATA_BYTES_MAX)]
Actor = Annotated[str, Bound(0, ACTOR_BYTES_MAX)]
ReasonText = Annotated[str, Bound(0, REASON_BYTES_MAX)]
Error = Annotated[str, Bound(0, ERROR_BYTES_MAX)]
Detail = Annotated[str, Bound(0, DETAIL_BYTES_MAX)]
Fingerprint = Annotated[bytes, Bound(0, FINGERPRINT_BYTES_MAX)]
RECORD_FINGERPRINT = Bound(0, FINGERPRINT_BYTES_MAX, later=((Feature.LONG_FINGERPRINTS, 256),))
# The size limit of a result or checkpoint. It is enough for a conversation that fills a model's context window, and
# still fits into one log entry.
KEPT_BYTES_MAX = 900_000
RESULT = Bound(0, 65_536, later=((Feature.LARGE_RESULTS, KEPT_BYTES_MAX),))  # the result of a record
# The checkpoint and result of a run.
CHECKPOINT = OUTCOME = Bound(0, 16_384, later=((Feature.LARGE_RESULTS, KEPT_BYTES_MAX),))
Payload = Annotated[bytes, RESULT]
Checkpoint = Annotated[bytes, CHECKPOINT]
Outcome = Annotated[bytes, OUTCOME]


Check = tuple[str, int, int]  # a field's name, and its lowest and highest value or size


def fits(text: str, low: int, high: int) -> bool:
    """Return whether a string's UTF-8 size is in bounds. Encode it only if its length in characters is inconclusive."""
    length = len(text)
    if not low <= length <= high:
        return False
    # A character takes at most 4 bytes.
    return length * 4 <= high or len(text.encode()) <= high


def texts_problem(row: object, where: str, checks: tuple[Check, ...]) -> str | None:
    """Describe the row's first text that fails its check, or return None. ``where`` prefixes the field's name."""
    for name, low, high in checks:
        text = getattr(row, name)
        lacks_required_text = low > 0 and not text.strip()
        if not fits(text, low, high) or lacks_required_text:
            return f"{where}{name} must be {low} to {high} bytes of UTF-8, and not blank"
    return None


def numbers_problem(row: object, where: str, checks: tuple[Check, ...]) -> str | None:
    for name, low, high in checks:
        if not low <= getattr(row, name) <= high:
            return f"{where}{name} must be {low} to {high}"
    return None


def labels_problem(labels: tuple[tuple[str, str], ...], count_max: int) -> str | None:
    high = INFO_FIELD_BYTES_MAX
    each_fits = (fits(key, 1, high) and fits(value, 0, high) for key, value in labels)
    if len(labels) <= count_max and all(each_fits):
        return None
    return f"labels must be at most {count_max}, each bounded"


def operator_problem(session: str, actor: str, reason: str) -> str | None:
    is_operator = not session
    is_explained = bool(actor and reason)
    if is_operator and not is_explained:
        return "an operator must give actor and reason"
    return None
