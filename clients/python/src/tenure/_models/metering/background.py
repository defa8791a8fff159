"""Counts each background response once, when any metered client of the process first sees its final usage.

The reservation of the request that started it stays open until then, or until its run ends. After that, the cost goes
to the run that fetches the response.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from enum import Enum, auto
from typing import Any

from tenure._base.notices import warn_once
from tenure._durable.state import RunState
from tenure._jobs.account import Account
from tenure._models.metering.meter import Meter, MeteredCall

RESPONSES_MAX = 10_000

# The provider's host, and the ID of a response.
Key = tuple[str, str]


class State(Enum):
    UNCOUNTED = auto()
    COUNTED = auto()


_lock = threading.RLock()
_responses: OrderedDict[Key, MeteredCall | State] = OrderedDict()


def expect(key: Key, call: MeteredCall) -> None:
    """Keep the reservation of ``call`` open for the response that it has started."""
    with _lock:
        _store(key, call)
    call.run.account.before_close(_give_up_all)


def count(key: Key, answer: dict[str, Any], meter: Meter, run: RunState | None, url: str) -> None:
    """Count a response that ``run`` has received in a final state, unless it has been counted."""
    with _lock:
        known = _responses.get(key)
        if isinstance(known, MeteredCall):  # The reservation of the request that started it is still open.
            known.finish(answer, complete=True)
            _store(key, State.COUNTED)
            return
        if known is State.COUNTED:
            return
        if known is None and not meter.may_be_background(answer):
            return  # An ordinary response is counted by the request that has created it.
        if run is None or run.active.ended:
            warn_once("a background response was fetched outside a run, so its cost counts toward no budget")
            return

        if known is None:
            warn_once(
                "a fetched response is unknown to this process, so its cost counts now. If another process has "
                "counted it, it counts twice. To prevent that, fetch it inside a step"
            )
        meter.charge(run, answer, url)
        _store(key, State.COUNTED)


def _give_up_all(account: Account) -> None:
    """Stop waiting for the responses of a run that ends. A later run may still count them."""
    with _lock:
        for key, known in list(_responses.items()):
            if isinstance(known, MeteredCall) and known.run.account is account:
                _responses[key] = State.UNCOUNTED
                _give_up(known)


def _give_up(known: MeteredCall | State | None) -> None:
    """End a reservation that still waits for its response, as an unconfirmed cost."""
    if isinstance(known, MeteredCall) and known.is_open:
        known.cause = "background"
        known.finish()
        warn_once(
            "a run of job %s did not fetch the final usage of a background response, so the reservation counts as an "
            "unconfirmed cost. The real cost can be higher, and counts when a run retrieves the response",
            known.run.job,
        )


def _store(key: Key, value: MeteredCall | State) -> None:
    """Remember a response's state. A reservation that this replaces or evicts is given up."""
    _give_up(_responses.pop(key, None))
    _responses[key] = value
    if len(_responses) > RESPONSES_MAX:
        _, oldest = _responses.popitem(last=False)
        _give_up(oldest)
