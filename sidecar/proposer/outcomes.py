"""The possible outcomes of a proposal."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum, unique
from typing import Protocol

import msgspec

from sidecar.core.kernel.events import Event
from sidecar.core.kernel.results import Result


@unique
class Failure(IntEnum):
    """The reason why a proposal has no result. See ``Failed.definite`` for whether it may have been applied."""

    NO_LEADER = 1
    OVERLOADED = 2  # the queue or the in-flight limit is full; retry after retry_delay_ms
    DEADLINE = 3
    TOO_LARGE = 4
    STOPPING = 5
    OUTCOME_UNKNOWN = 6  # this node skipped the entry by installing a snapshot, and the command is not safe to repeat
    NOT_ENABLED = 7  # the cluster's feature level is below what the command needs


class Failed(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a proposal that got no result. If ``definite`` is set, it was not applied and never will be."""

    failure: Failure
    definite: bool
    message: str
    retry_delay_ms: int = 0


Outcome = Result | Failed
Done = Callable[[Outcome], None]


class Subscriber(Protocol):
    def __call__(self, events: Sequence[Event], /) -> None: ...
