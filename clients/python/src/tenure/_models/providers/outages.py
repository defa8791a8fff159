"""An agent's record of the failures of models, from which it decides when to send a request again.

Rules
  * A model backs off once ``FAILURES_MAX`` different requests have had unconfirmed failures since its last answer. A
    single request backs off after as many of its own, so it cannot stop the others.
  * After each pause, one request is sent as a probe. A pause is as long as the backoff has lasted, so pauses double.
  * A failure that costs nothing needs no pause.
  * A request is *at fault* if it has failed again ``FAILURES_MAX`` times while the model mostly answered others.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TypeVar
from weakref import WeakKeyDictionary

from tenure._models.providers.body_errors import BodyError

K = TypeVar("K")
V = TypeVar("V")

FAILURES_MAX = 3
PAUSE_MIN_S = 5.0
PAUSE_MAX_S = 900.0
REMEMBERED_MAX = 10_000

_lock = threading.Lock()
_models: WeakKeyDictionary[object, OrderedDict[str, Model]] = WeakKeyDictionary()


@dataclass
class RunRequests:
    """The outcomes of one run's metered requests."""

    answers: int = 0
    # The requests whose last try has failed, and whether each is at fault.
    failed: dict[int, bool] = field(default_factory=dict)
    # The requests whose last try has had an error inside a response with status 200.
    body_errors: dict[int, BodyError] = field(default_factory=dict)
    failed_reads: set[str] = field(default_factory=set)  # see metering/reads.py
    has_unmetered_post: bool = False  # outside any effect


@dataclass
class _Backoff:
    since: float
    until: float = 0.0

    def pause(self, now: float) -> float:
        """Start the next pause, and return its length in seconds."""
        seconds = min(max(now - self.since, PAUSE_MIN_S), PAUSE_MAX_S)
        self.until = now + seconds
        return seconds


@dataclass
class _FailedRequest:
    balance: int  # that of the model after the request's last failure
    run_id: str  # the run in which it failed last
    faults: int = 0
    unconfirmed: int = 0
    backoff: _Backoff | None = None


class Model:
    """One model at one endpoint. Thread-safe."""

    def __init__(self) -> None:
        self.answers = 0
        self._balance = 0  # answers minus failures
        self._unanswered: set[int] = set()  # the first requests with an unconfirmed failure since the last answer
        self._backoff: _Backoff | None = None
        self._failed: OrderedDict[int, _FailedRequest] = OrderedDict()

    def follows_replicas(self, request: int) -> bool:
        """Return whether the request must also wait for the pauses of other replicas."""
        return self._backoff is not None or request in self._unanswered

    def admit(self, request: int, now: float) -> list[_Backoff] | None:
        """Return None if a pause withholds the request. Otherwise return the backoffs for which it is the probe.

        That list is empty if neither the model nor the request is backing off.
        """
        with _lock:
            failed = self._failed.get(request)
            own_backoff = failed.backoff if failed else None
            backoffs = [each for each in (self._backoff, own_backoff) if each is not None]
            if any(now < each.until for each in backoffs):
                return None
            for each in backoffs:
                each.pause(now)  # Start the next pause at once, so that this request is the only probe.
            return backoffs

    def join_backoff(self, request: int, now: float) -> None:
        """Follow another replica's pause: with the whole model if that is backing off, or else with this request."""
        with _lock:
            if self._backoff is not None:
                self._backoff.until = now + PAUSE_MIN_S
                return
            failed = self._failed.get(request)
            if failed is not None and failed.backoff is None:
                failed.backoff = _Backoff(now)

    def note_answer(self, request: int) -> None:
        with _lock:
            self.answers += 1
            self._balance += 1
            self._unanswered.clear()
            self._backoff = None
            self._failed.pop(request, None)

    def note_failure(self, request: int, run_id: str) -> bool:
        """Count a failure of any kind. Return whether the request is at fault."""
        with _lock:
            failed = _remember(self._failed, request, _FailedRequest(self._balance, run_id))
            # The balance has risen if the model had more answers than failures since this request last failed.
            has_mostly_answered_since = self._balance > failed.balance
            # An SDK's retries within one run count only once.
            if failed.run_id != run_id and has_mostly_answered_since:
                failed.faults += 1
            self._balance -= 1
            failed.balance = self._balance
            failed.run_id = run_id
            return failed.faults >= FAILURES_MAX

    def note_unconfirmed(self, request: int, answers_before: int, now: float) -> float:
        """Back off after a failure that may have been billed.

        Return the seconds of the pause to share with other replicas, or 0 if there is none to share.
        ``answers_before`` is the model's number of answers at the time when the request was sent.
        """
        with _lock:
            request_pause_s = self._back_off_request(request, now)

            has_answered_meanwhile = self.answers > answers_before
            if has_answered_meanwhile:  # The model works, so other requests and other replicas need no pause.
                return 0.0
            if self._backoff is not None:
                return self._backoff.pause(now)

            # The whole model starts to back off once enough different requests have failed.
            self._unanswered.add(request)
            if len(self._unanswered) < FAILURES_MAX:
                return request_pause_s
            self._backoff = _Backoff(now)
            return self._backoff.pause(now)

    def _back_off_request(self, request: int, now: float) -> float:
        """Count an unconfirmed failure of one request. Return the seconds for which that request pauses, or 0."""
        failed = self._failed.get(request)
        if failed is None:
            return 0.0
        failed.unconfirmed += 1
        if failed.backoff is None:
            if failed.unconfirmed < FAILURES_MAX:
                return 0.0
            failed.backoff = _Backoff(now)
        return failed.backoff.pause(now)


def model_of(connection: object, name: str) -> Model:
    """Return the state that all metered clients of an agent share, even if each run creates its own client."""
    with _lock:
        return _remember(_models.setdefault(connection, OrderedDict()), name, Model())


def forget_models(connection: object) -> None:
    _models.pop(connection, None)


def _remember(known: OrderedDict[K, V], key: K, new: V) -> V:
    """Return the value of ``key``, which becomes ``new`` if it is missing. Evict the least recently used if full."""
    value = known.setdefault(key, new)
    known.move_to_end(key)
    if len(known) > REMEMBERED_MAX:
        known.popitem(last=False)
    return value
