"""The cache of request results, which makes every request with a key exactly-once.

Example: a client releases a lease under the request id "r1", and the response is lost. It sends "r1" again. A second
release would fail, because the lease is free by now. So the retry does not run, and gets the first one's result.

Rules
  * The result of a unary request is kept for the request retention. The result of a stream operation is kept until the
    client acknowledges it or the session ends.
  * A client may be unable to acknowledge, because an early operation still waits. So a session at its limit forgets the
    oldest tenth of its results instead. So does the session with the most results, if those of streams take over half
    of a full cache. A forgotten operation never runs again.
  * A unary request is remembered for as long as it has a position in a queue, and its retention starts when that wait
    ends. Until then it counts only against the queue's limits, so waiters cannot block the release that they wait for.
  * When the cache is full, the oldest unary result is evicted if it has reached a minimum age. Otherwise the new
    request is rejected before it runs, unless its tenant is small enough for the reserve (tenants.py).
  * Rejections are cached like any other result, so a caller needs a new request key to try again. The exceptions are
    listed in ``UNCACHED_REASONS``.
  * When a wait ends, the waiter's cached result is replaced by the grant or the rejection. The result of a cancelled
    request is dropped. A retry of a waiting request takes over its queue position, with a new waiter name and deadline.
  * A grant (a lease, a claimed run, a record's attempt) is *shared* once it is the result of a second call. A sidecar
    whose caller has gone can then no longer undo it, because the other call may have delivered it. The order of the
    log does not show which try the caller still waits for.
  * A retried ``BeginRecord`` reads the outcome from the record again, so that a payload is stored only once.

Terms
  * ``key.origin`` is the session of a stream operation, which ``key.sequence`` numbers. It is empty for a unary
    request, whose id is ``key.name``.
  * A service that proposes a call again numbers these *rounds*. The id of each is a digest, a newline and that number.
    The last round has another fingerprint, so a late try learns that it must not propose a further one.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.sessions import Sessions
from sidecar.core.coordination.tenants import fits_reserve
from sidecar.core.kernel.commands import Command, RequestKey
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.levels import Feature, omit_added_defaults
from sidecar.core.kernel.ordering import SortedKeys
from sidecar.core.kernel.part import ERASED, EndedSession, Part
from sidecar.core.kernel.results import (
    BeginOutcome,
    LeaseQueued,
    LimitQueued,
    Reason,
    RecordBegun,
    RecordShared,
    Rejected,
    Result,
    reject,
)
from sidecar.core.kernel.snapshot import Items, Saved, Table

_FINGERPRINT_BYTES = 16

_ENCODER = msgspec.msgpack.Encoder()
# The rejections that can quote a record's key, with their messages after an erasure in the tenant.
_WITHOUT_KEY = {
    Reason.RECORD_NOT_FOUND: "nothing is known of the key",
    Reason.EFFECT_CLAIMED: "another occurrence of the job has claimed the effect",
    Reason.JOB_IN_DOUBT: "the job was not erased, because an outcome is in doubt; resolve that",
}


class CachedResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cached result. The fingerprint detects a different request that reuses the same key."""

    fingerprint: bytes
    answered_ms: int
    result: Result


UnaryKey = tuple[str, str]  # tenant, the caller's request id
StreamKey = tuple[str, int]  # session, the operation's id


def fingerprint_of(command: Command) -> bytes:
    """Return a hash that is equal for a command and its retries."""
    encoded = _ENCODER.encode(omit_added_defaults(command.normalized()))
    return blake2b(encoded, digest_size=_FINGERPRINT_BYTES).digest()


def _may_quote_key(result: Result) -> bool:
    if isinstance(result, RecordBegun):
        return isinstance(result, RecordShared) or result.outcome is BeginOutcome.UNKNOWN
    return isinstance(result, Rejected) and result.reason in _WITHOUT_KEY


def _without_keys(result: Result, is_erased: Callable[[str], bool]) -> Result:
    if isinstance(result, Rejected):
        facts = tuple((name, ERASED if is_erased(value) else value) for name, value in result.facts)
        return replace(result, message=_WITHOUT_KEY[result.reason], facts=facts)
    if isinstance(result, RecordShared):
        return replace(result, key=ERASED) if is_erased(result.key) else result
    # The result does not name the record whose error it has. A retry still learns that the effect is in doubt.
    return replace(result, error="")


UNARY = Table(4, list[tuple[UnaryKey, CachedResult]])
STREAM = Table(5, list[tuple[StreamKey, CachedResult]])
ACKNOWLEDGED = Table(6, list[tuple[str, int]])


class Requests(Part):
    """The cached results, by request key."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # Both tables are in insertion order. For unary results, that is also the order of expiry.
        self.unary = dict(context.stored.rows(UNARY))
        self.stream = dict(context.stored.rows(STREAM))
        # For each session, the highest acknowledged or forgotten id. Operations up to that id can no longer run.
        self.acknowledged = dict(context.stored.rows(ACKNOWLEDGED))
        self.index_expiries()
        self._rounds = SortedKeys(key for key in self.unary if "\n" in key[1])
        self._operations: dict[str, dict[int, None]] = {}
        for session, sequence in self.stream:
            self._operations.setdefault(session, {})[sequence] = None
        # Derived: the tenant of each session in ``_operations``, and the number of results of each tenant.
        sessions = context.part(Sessions).table
        self._tenant_of = {session: sessions[session].tenant for session in self._operations if session in sessions}
        self.used = Counter(tenant for tenant, _ in self.unary)
        for session, tenant in self._tenant_of.items():
            self.used[tenant] += len(self._operations[session])
        # Derived: the few results that an erasure must read.
        cached: list[tuple[UnaryKey | StreamKey, CachedResult]] = [*self.unary.items(), *self.stream.items()]
        self._quoting = {key: None for key, answer in cached if _may_quote_key(answer.result)}

    def index_expiries(self) -> None:
        """List the unary results that expire. Repeatedly removing the first entry of a plain dict would be slow."""
        keys = (key for key, answer in self.unary.items() if self._expires(answer.result))
        self._queue: OrderedDict[UnaryKey, None] = OrderedDict.fromkeys(keys)

    def _expires(self, result: Result) -> bool:
        return not (isinstance(result, LeaseQueued | LimitQueued) and self._context.has(Feature.REMEMBERED_WAITS))

    def collect_state(self) -> Saved:
        return {UNARY: Items(self.unary), STREAM: Items(self.stream), ACKNOWLEDGED: Items(self.acknowledged)}

    def __len__(self) -> int:
        return len(self.unary) + len(self.stream)

    def recall(self, key: RequestKey, fingerprint: bytes) -> Result | None:
        """Return the request's cached result, or None if the request is new.

        Return a rejection if the key was used for another command, or if its result was acknowledged or forgotten.
        """
        if key.origin:
            # Each operation also states up to which number the client has received its results.
            if key.acknowledged > self.acknowledged.get(key.origin, 0):
                self._acknowledge(key.origin, key.acknowledged)
            answer = self.stream.get((key.origin, key.sequence))
            if answer is None and key.sequence <= self.acknowledged.get(key.origin, 0):
                message = f"operation {key.sequence} was acknowledged by the client itself"
                return reject(Reason.REQUEST_FORGOTTEN, message)
        else:
            answer = self.unary.get((key.tenant, key.name))

        if answer is None:
            return None
        if answer.fingerprint != fingerprint:
            message = "this request id was used before, for another request"
            return reject(Reason.REQUEST_ID_REUSED, message)
        return answer.result

    def latest_round(self, key: RequestKey, derived: RequestKey) -> int:
        prefix = derived.name.rstrip("0123456789")
        rounds = {each: int(each[1].removeprefix(prefix)) for each in self._rounds.after(key.tenant, prefix, "")}
        if (key.tenant, key.name) in self.unary:
            rounds[key.tenant, key.name] = 0
        _, latest = max(((self.unary[each].answered_ms, number) for each, number in rounds.items()), default=(0, 0))
        return latest

    def last_operation(self, session: str) -> int:
        """Return the highest known operation id of a session, or 0 if there is none."""
        last_cached = max(self._operations.get(session, ()), default=0)
        return max(self.acknowledged.get(session, 0), last_cached)

    def ensure_capacity(self, key: RequestKey) -> Rejected | None:
        """Free capacity for a request's result, or return a rejection.

        Call this before running the command, because a command whose result cannot be cached must not run.
        """
        limits = self._context.limits
        if key.origin and len(self._operations.get(key.origin, ())) >= (limit := limits.stream_requests_max):
            if not self._context.has(Feature.QUEUED_OPERATIONS):
                return reject_at_capacity(
                    Reason.REQUESTS_FULL, "unacknowledged operations", "stream_requests_max", limit
                )
            self._forget_oldest(key.origin)

        while (count := len(self._queue) + len(self.stream)) >= limits.requests_max:
            if len(self.stream) > len(self._queue) and self._context.has(Feature.QUEUED_OPERATIONS):
                self._forget_oldest(max(self._operations, key=lambda each: (len(self._operations[each]), each)))
                continue
            if self._drop_oldest(limits.request_retention_min_ms):
                continue
            is_small_tenant = fits_reserve(limits.requests_max, count + 1, self.used[key.tenant] + 1)
            if is_small_tenant and self._context.has(Feature.TENANT_ISOLATION):
                return None
            return reject_at_capacity(
                Reason.REQUESTS_FULL, "no room for a request", "requests_max", limits.requests_max
            )
        return None

    def remember(self, key: RequestKey, fingerprint: bytes, result: Result) -> None:
        answer = CachedResult(fingerprint, self._context.now_ms, result)
        self.used[key.tenant] += 1
        if _may_quote_key(result):
            self._quoting[(key.origin, key.sequence) if key.origin else (key.tenant, key.name)] = None
        if key.origin:
            self._tenant_of[key.origin] = key.tenant
            self.stream[(key.origin, key.sequence)] = answer
            self._operations.setdefault(key.origin, {})[key.sequence] = None
        else:
            self.unary[(key.tenant, key.name)] = answer
            if self._expires(result):
                self._queue[(key.tenant, key.name)] = None
            if "\n" in key.name:
                self._rounds.add((key.tenant, key.name))

    def amend(self, key: RequestKey | None, result: Result) -> None:
        """Replace a provisional result, such as "queued", with the final result."""
        if key is None:
            return
        if key.origin:
            answer = self.stream.get((key.origin, key.sequence))
            if answer is not None:
                self.stream[(key.origin, key.sequence)] = replace(answer, result=result)
        elif (answer := self.unary.get((key.tenant, key.name))) is not None:
            if self._expires(answer.result):
                self.unary[(key.tenant, key.name)] = replace(answer, result=result)
            else:  # The retention starts no earlier than now.
                self.forget(key)
                self.remember(key, answer.fingerprint, result)

    def reword_switched_off(self, by_switch: Mapping[str, Rejected]) -> None:
        """Replace the cached rejections by these switches, whose reasons have changed."""
        tables: tuple[dict[Any, CachedResult], ...] = (self.unary, self.stream)
        for table in tables:
            for key, answer in table.items():
                if type(answer.result) is Rejected and answer.result.reason is Reason.SWITCHED_OFF:
                    switch = dict(answer.result.facts).get("switch_id", "")
                    table[key] = replace(answer, result=by_switch.get(switch, answer.result))

    def on_keys_erased(self, tenant: str, is_erased: Callable[[str], bool]) -> None:
        for key in self._quoting:
            is_unary = key in self.unary
            table: dict[Any, CachedResult] = self.unary if is_unary else self.stream
            if tenant == (key[0] if is_unary else self._tenant_of.get(key[0])):
                table[key] = replace(table[key], result=_without_keys(table[key].result, is_erased))

    def forget(self, key: RequestKey | None) -> None:
        """Drop a request's cached result, so that a retry counts as a new request."""
        if key is None:
            return
        if key.origin:
            answer = self.stream.pop((key.origin, key.sequence), None)
            if answer is not None:
                self._drop_operation(key.origin, key.sequence)
        elif (key.tenant, key.name) in self.unary:
            self._drop_unary((key.tenant, key.name))

    def remove_expired(self, *, is_tick: bool) -> None:
        while self._queue:
            was_expired = self._drop_oldest(self._context.limits.request_retention_ms)
            if not was_expired:
                return

    def end_session(self, ended: EndedSession) -> None:
        session = ended.session
        for sequence in list(self._operations.get(session, ())):
            del self.stream[(session, sequence)]
            self._drop_operation(session, sequence)
        self.acknowledged.pop(session, None)

    def _acknowledge(self, session: str, acknowledged: int) -> None:
        """Drop the session's cached results up to the operation ``acknowledged``, which the client has received."""
        before = self.acknowledged.get(session, 0)
        self.acknowledged[session] = acknowledged
        operations = self._operations.get(session, {})
        # Loop over either the newly acknowledged ids or the cached operations, whichever are fewer. Always looping over
        # the ids would let a client stall the node by acknowledging a huge id.
        if acknowledged - before <= len(operations):
            done = [sequence for sequence in range(before + 1, acknowledged + 1) if sequence in operations]
        else:
            done = [sequence for sequence in operations if sequence <= acknowledged]
        for sequence in done:
            del self.stream[(session, sequence)]
            self._drop_operation(session, sequence)

    def _forget_oldest(self, session: str) -> None:
        operations = sorted(self._operations[session])
        for sequence in operations[: len(operations) // 10 + 1]:
            self.forget(RequestKey("", session, "", sequence))
        self.acknowledged[session] = max(self.acknowledged.get(session, 0), sequence)

    def _drop_operation(self, session: str, sequence: int) -> None:
        """Update the indexes for a result that the caller has removed from ``stream``."""
        operations = self._operations[session]
        del operations[sequence]
        self._quoting.pop((session, sequence), None)
        self.used[self._tenant_of[session]] -= 1
        if not operations:
            del self._operations[session], self._tenant_of[session]

    def _drop_oldest(self, age_min_ms: int) -> bool:
        """Drop the oldest unary result if it is at least ``age_min_ms`` old, and return whether one was dropped."""
        if not self._queue:
            return False
        oldest = next(iter(self._queue))
        if self._context.now_ms - self.unary[oldest].answered_ms < age_min_ms:
            return False
        self._drop_unary(oldest)
        return True

    def _drop_unary(self, key: UnaryKey) -> None:
        tenant, name = key
        del self.unary[key]
        self._queue.pop(key, None)
        self._quoting.pop(key, None)
        self.used[tenant] -= 1
        if "\n" in name:
            self._rounds.remove(key)
