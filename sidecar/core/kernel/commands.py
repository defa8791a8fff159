"""The base class of all commands, and the commands that concern the state machine as a whole.

Tags are written to the log and to snapshots, so a tag is never reused and never changes its meaning. Structs are
encoded as arrays, so a field is never moved or removed. A new field goes last and has a default.

Times are integer milliseconds. The ``*_ms`` fields of commands are durations, and those of stored rows are cluster
times, unless a comment states otherwise.

The services explain to a caller which field is wrong and why. The checks of a command are a safety net behind them:
they only ensure that no log entry, whatever its origin, can break an invariant or grow the state without limit.
"""

from __future__ import annotations

from functools import cache
from typing import Annotated, ClassVar, Generic, Self, TypeVar, get_type_hints

import msgspec

from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.field_bounds import Actor, Bound, Info, ReasonText
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import LEVEL, Becomes, Feature, Since

UNLIMITED = 1 << 40
LIVE_RECORDS_MAX = 1_500_000
LIVE_RECORD_BYTES_MAX = 600_000_000
_LIFTED = Becomes(Feature.SEALED_ROWS, UNLIMITED)


class Limits(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Limits on the size of the replicated state.

    ``SetLimits`` carries them through the log, so they are equal on all nodes. No node ever evicts or rejects anything
    because of its own configuration.
    """

    sessions_max: int = 20_000
    sessions_per_tenant_max: int = 20_000
    # The most lease names in use. The same maximum applies separately to the total number of lease holders.
    leases_max: int = 200_000
    waiters_per_lease_max: int = 10_000
    records_max: Annotated[int, Becomes(Feature.LASTING_KEYS, LIVE_RECORDS_MAX), _LIFTED] = 1_000_000
    # The total size of all idempotency records: keys, fingerprints, results and errors, plus a reserve for each attempt
    # that has no outcome yet.
    record_bytes_max: Annotated[int, Becomes(Feature.LASTING_KEYS, LIVE_RECORD_BYTES_MAX), _LIFTED] = 256 << 20
    requests_max: int = 200_000
    # How long the result of a unary request is cached. A full cache may evict a result sooner, but only once the result
    # is ``request_retention_min_ms`` old.
    request_retention_ms: int = 300_000
    request_retention_min_ms: int = 30_000
    events_max: int = 10_000
    waiters_max: Annotated[int, Becomes(Feature.FAMILIES, 500_000)] = 200_000
    # The most operations per stream whose results the client has not acknowledged.
    stream_requests_max: int = 10_000
    jobs_max: int = 20_000
    # The total size of the specifications of all retained job revisions, and of the payloads, checkpoints, results and
    # errors of occurrences.
    job_bytes_max: int = 256 * 1024 * 1024
    job_revisions_max: int = 20
    # The most occurrences of all jobs, including finished ones. At this limit, new ones are recorded as missed.
    occurrences_max: int = 500_000
    # The most runs that the whole fleet may start in any one second. A node can apply about 2,000.
    starts_per_second_max: Annotated[int, Becomes(Feature.FASTER_STARTS, 2_000)] = 200
    switches_max: int = 10_000
    # The total size of the results, keys and names of all stored steps. An agent loop of 30 turns takes about 200 kB.
    step_bytes_max: Annotated[int, Since(Feature.EFFECTS), Becomes(Feature.LARGE_SNAPSHOTS, 384 << 20)] = 64 << 20
    # The remaining limits are no settings. The first two apply to the records that are in memory.
    live_records_max: Annotated[int, Since(Feature.SEALED_ROWS)] = UNLIMITED
    live_record_bytes_max: Annotated[int, Since(Feature.SEALED_ROWS)] = UNLIMITED
    # The share of the smallest voter's disk that all records may take.
    record_disk_bytes_max: Annotated[int, Since(Feature.SEALED_ROWS)] = UNLIMITED
    # These two apply where they are below the fixed limits of elections.py and election_checkpoints.py.
    elections_max: Annotated[int, Since(Feature.SEALED_ROWS)] = UNLIMITED
    checkpoint_bytes_max: Annotated[int, Since(Feature.SEALED_ROWS)] = UNLIMITED
    # The memory to which the limits were fitted. No rule of the core reads it.
    memory_bytes_max: Annotated[int, Since(Feature.SEALED_ROWS)] = UNLIMITED


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The timestamp that the leader gives a batch: monotonic cluster time, and UTC wall time."""

    cluster_ms: int
    wall_ms: int


class Command(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    # The feature level that introduced the command. A cluster below that level does not accept it (see levels.py).
    LEVEL: ClassVar[int] = 1
    # True if applying the command twice is harmless. The proposer may then propose the command again when it cannot
    # tell whether the first proposal was applied, even without a request key.
    REPEATABLE: ClassVar[bool] = False
    # True if a background task of the leader proposes the command. Such a command is accepted even when the cluster is
    # overloaded, because schedules would otherwise stall.
    IS_DUTY: ClassVar[bool] = False
    # True if the command may read the record that its fields ``tenant`` and ``key`` name.
    NAMES_RECORD: ClassVar[bool] = False
    # The names of the string fields that must not be empty. Session ids need not be listed, because the command's
    # handler rejects any session, fencing token or attempt that does not exist.
    REQUIRED: ClassVar[tuple[str, ...]] = ()

    def normalized(self) -> Self:
        """Return the command without the fields that may differ between a request and its retry (requests.py)."""
        return self

    def out_of_bounds(self, level: int) -> str | None:
        """Return the first field that violates its ``Bound`` annotation at a feature level, or None."""
        numbers, texts, payloads = _checks(type(self), level)
        for name, low, high in numbers:
            if not low <= getattr(self, name) <= high:
                return f"{name} must be {low} to {high}"
        for name, low, high in texts:
            text = getattr(self, name)
            # A character takes at most 4 bytes in UTF-8, so most strings pass on their length alone.
            surely_fits = low <= len(text) <= high // 4
            if not surely_fits and not bounds.fits(text, low, high):
                return f"{name} must be {low} to {high} bytes of UTF-8"
        for name, _, high in payloads:
            if len(getattr(self, name)) > high:
                return f"{name} must be at most {high} bytes"
        return None

    def problem(self) -> str | None:
        """Return what else is wrong with the fields, or None. This covers what annotations cannot express."""
        return None

    def audit_detail(self) -> str:
        """Return what distinguishes this command in the audit log from others of its kind."""
        return ""

    def names_by_tenant(self) -> dict[str, list[str]]:
        """Return the names of the objects that the command defines, if it can span several tenants."""
        return {}


@cache
def _checks(kind: type[Command], level: int) -> tuple[list[bounds.Check], ...]:
    """Return the (field, low, high) checks of a command's numbers, strings and payloads at a feature level."""
    found: dict[type, list[bounds.Check]] = {int: [], str: [], bytes: []}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        for bound in getattr(hint, "__metadata__", ()):
            if isinstance(bound, Bound):
                low = 1 if name in kind.REQUIRED else bound.low
                # For ``Annotated[int, ...]``, ``__origin__`` is ``int``.
                found[hint.__origin__].append((name, low, bound.high_at(level)))
    return found[int], found[str], found[bytes]


class Tick(Command, frozen=True, tag=1):
    """Advance time, so that every deadline at or before the batch's timestamp expires."""

    REPEATABLE = True


class SetLimits(Command, frozen=True, tag=2):
    """Replace the limits. A new leader proposes this if its configured limits differ from the replicated ones."""

    REPEATABLE = True

    limits: Limits

    def problem(self) -> str | None:
        return None if all(value >= 1 for value in msgspec.structs.astuple(self.limits)) else "limits must be over 0"


class SetLevel(Command, frozen=True, tag=3):
    """Raise the cluster's feature level from this log entry on. A level that is not higher changes nothing.

    The leader proposes this once every voter has reported that it supports the level, or when an operator requests it.
    The command itself belongs to the first level, so every release can read it.
    """

    REPEATABLE = True
    IS_DUTY = True
    REQUIRED = ("release", "actor")

    level: Annotated[int, Bound(1, LEVEL)]
    # The first release that supports the level.
    release: Info
    actor: Actor
    reason: ReasonText = ""


class RequestKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The key that makes a request exactly-once: a retry with the same key and command gets the original result.

    For a unary call, ``origin`` is empty, ``name`` is the caller's request id, and ``sequence`` is 0. The result is
    kept for the request retention.

    For an operation on a stream, ``origin`` is the session id, ``name`` is empty, and ``sequence`` is the operation's
    id. The result is kept until the session ends or the client acknowledges it. ``acknowledged`` is the sequence number
    up to which results may be dropped.
    """

    tenant: str
    origin: str
    name: str
    sequence: int = 0
    acknowledged: int = 0


C_co = TypeVar("C_co", bound=Command, covariant=True)


def _is_valid_key(key: RequestKey) -> bool:
    if not bounds.fits(key.tenant, 0, bounds.TENANT_BYTES_MAX):
        return False
    if not bounds.fits(key.origin, 0, bounds.NAME_BYTES_MAX):
        return False
    if key.name:
        return bounds.fits(key.name, 1, bounds.REQUEST_ID_BYTES_MAX)
    return bool(key.origin)  # An operation on a stream has a session instead of a name.


class Request(msgspec.Struct, Generic[C_co], frozen=True, kw_only=True, array_like=True):
    """A command, together with its deduplication key, deadline and author.

    To decode a request, pass the union of the possible commands as the type parameter.
    """

    command: C_co
    # None if applying the command twice is harmless, as for ticks, renewals, attach, detach and cancelled waits.
    key: RequestKey | None = None
    # The caller's deadline in cluster time, or 0 for none. After the deadline, the command is not applied.
    not_after_ms: int = 0
    # The author, if the change goes into the audit log. It is ignored when a retry is compared with the original.
    by: Annotated[Author | None, Since(Feature.ACCESS_CONTROL)] = None

    def problem(self, level: int) -> str | None:
        """Return the reason why the request is out of bounds at a feature level, or None if it is valid."""
        if found := self.command.out_of_bounds(level):
            return found
        if self.key is not None and not _is_valid_key(self.key):
            return f"the request id must be 1 to {bounds.REQUEST_ID_BYTES_MAX} bytes of UTF-8"
        if self.by is not None:
            texts = (self.by.identity, self.by.address, self.by.call, self.by.object)
            if not all(bounds.fits(text, 0, bounds.REASON_BYTES_MAX) for text in texts):
                return f"who asks must be told in at most {bounds.REASON_BYTES_MAX} bytes of UTF-8 each"
        return self.command.problem()
