"""One call of a step or an effect: its place among the enclosing calls, and the HTTP requests that it has made."""

from __future__ import annotations

import functools
import hashlib
import http.client  # noqa: F401  loaded, so that it is observed even if an effect imports requests or urllib itself
import itertools
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, NamedTuple

from tenure._providers.error_outcomes import NOT_DONE, outcome_of, outcome_of_response
from tenure._providers.retry_after import status_of
from tenure._runtime.host_process import OnRequestEnd, pass_to_thread_pools, watch_requests

__all__ = ["Call", "LoopScope", "Numbers", "call_id", "current_call"]

# `Placement.inside` has space for this many ids.
DEPTH_MAX = 60
# A function that returns after one of these statuses has usually found that its work was done already.
ALREADY_DONE = (404, 409, 410)
READING_METHODS = ("GET", "HEAD", "OPTIONS")

# The innermost step or effect that is executing in this context.
current_call: ContextVar[Call | None] = ContextVar("tenure_call", default=None)
pass_to_thread_pools(current_call)
_counting = threading.Lock()


def call_id(key: str) -> str:
    return hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()[:16]


class Numbers:
    """Numbers the identical calls of steps inside one enclosing call."""

    def __init__(self) -> None:
        self._taken: set[tuple[str, int]] = set()
        self._lowest: dict[str, int] = {}  # All numbers of a step below this one are taken.

    def take(self, step: str, preferred: int, is_reserved: Callable[[int], bool]) -> int:
        """Take the preferred number if it is free, and otherwise the lowest free one."""
        with _counting:
            lowest = self._lowest.get(step, 0)
            while (step, lowest) in self._taken:
                lowest += 1
            self._lowest[step] = lowest
            candidates = itertools.chain([preferred], itertools.count(lowest))
            number = next(each for each in candidates if (step, each) not in self._taken and not is_reserved(each))
            self._taken.add((step, number))
            return number

    def release(self, step: str, number: int) -> None:
        with _counting:
            self._taken.remove((step, number))
            self._lowest[step] = min(self._lowest[step], number)


class LoopScope(NamedTuple):
    """What the calls inside an agent loop need to know about it. `Framework` describes the first two fields."""

    answers: tuple[type[Exception], ...] = ()
    contexts: tuple[type, ...] = ()
    # The value that stands for a context among a call's arguments.
    stand_in: object = None


class Call:
    def __init__(self, key: str, name: str = "", detail: str = "", *, decorated: bool = False) -> None:
        self.key, self.name, self.detail, self.decorated = key, name, detail, decorated
        self.parent = current_call.get()
        # Identifies how the key is derived from the arguments. Empty unless this is a decorated effect with a key.
        self.key_definition = ""
        self.arguments = ""  # as in `Placement`. Empty unless this is a call of `tenure.effect`.
        self.has_job_scope = False
        self.has_turn = False  # True if the journal has an entry for it
        self.is_retry = False  # True if it, or an earlier call of its task, has failed in an earlier attempt
        self.is_in_doubt = False  # True if this call has left its effect in doubt
        self.numbers = Numbers()
        self.commands: set[object] = set()  # those that this call has started, or is about to start
        self.loop: LoopScope = LoopScope() if self.parent is None else self.parent.loop
        self.loops: dict[str, Any] = {}  # the numbering of the agent loops directly inside this call
        # True for a tool call of a loop, and for an effect whose function was called.
        self.is_tool = self.has_begun = False
        self.is_abandoned = False  # True for a tool call whose failure the model is told
        # The exception that the user's own function has raised, as opposed to an error of Tenure about this call.
        self.own_error: BaseException | None = None
        # The errors with which Tenure has rejected calls inside this one, by their keys.
        self.rejections: dict[str, BaseException] = {}
        self.is_open, self.blocked = True, 0  # ``blocked`` counts the effects at or below it that wait in path.py
        # The numbers of observed requests: all, those that were clearly rejected, and those that were accepted.
        self.observed, self.requests, self._rejected, self._accepted = False, 0, 0, 0
        self._writes = 0

    def with_parents(self) -> Iterator[Call]:
        each: Call | None = self
        while each is not None:
            yield each
            each = each.parent

    @property
    def inside(self) -> str:
        """The ids of the enclosing calls, outermost first."""
        return "/".join(call_id(each.key) for each in list(self.with_parents())[:0:-1][:DEPTH_MAX])

    @property
    def rejection(self) -> BaseException | None:
        return next(iter(list(self.rejections.values())), None)

    def __str__(self) -> str:
        return f"{self.name or self.key} ({self.detail})" if self.detail else self.name or self.key

    # ---- HTTP requests -------------------------------------------------------------------------------------------

    def observe_requests(self) -> None:
        """Start to record the requests of this call. Those of steps and effects inside it are their own."""
        watch_requests(_observe_request)
        self.observed = True

    @property
    def may_have_acted(self) -> bool:
        """True if one of the call's requests was not clearly rejected, or if it has started a command."""
        return self._rejected < self.requests or bool(self.commands)

    @property
    def has_written(self) -> bool:
        """True if one of those requests was more than a read, or if the call has started a command."""
        return self._writes > 0 or bool(self.commands)

    @property
    def all_requests_failed(self) -> bool:
        return self.requests > 0 and not self._accepted

    def _end_request(self, writes: bool, result: object) -> None:
        if isinstance(result, BaseException):
            outcome, status = outcome_of(result, retries_known=True, strict=True), 0
        else:
            outcome, status = outcome_of_response(result, strict=True), status_of(result) or 0
        with _counting:
            self._rejected += outcome == NOT_DONE
            self._writes -= writes and outcome == NOT_DONE
            self._accepted += (0 < status < 400 and outcome != NOT_DONE) or status in ALREADY_DONE


def _observe_request(method: str) -> OnRequestEnd | None:
    call = current_call.get()
    if call is None or not call.observed:
        return None
    with _counting:
        call.requests += 1
        call._writes += (writes := method.upper() not in READING_METHODS)
    return functools.partial(call._end_request, writes)
