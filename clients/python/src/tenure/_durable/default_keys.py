"""Keeps two different writes of one run from sharing the default key of a database or of Temporal."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from tenure._base import errors
from tenure._durable.attachment import attach
from tenure._durable.inputs import Inputs, Sources
from tenure._inspection.identity.captured import find_instance, list_captured
from tenure._jobs import views

# For each attempt and store, the digests of the first call that has used the default key.
_first_calls: WeakKeyDictionary[object, dict[object, str]] = WeakKeyDictionary()


def check_same_work(right: Any, key: str, store: object, work: object, write: object = None) -> None:
    """After a call without a ``key`` has returned, raise if it shares its record in ``store`` with other work."""
    if key or not hasattr(right, "idempotency_key"):
        return
    run = attach(views.state_of(right))
    inputs = Inputs(Sources({"work": work}, find_instance(write), list_captured(write)))
    first_calls = _first_calls.setdefault(run, {})
    first = first_calls.get((store, right.idempotency_key))
    first_calls.setdefault((store, right.idempotency_key), inputs.digests)
    # Nothing shows whether an undeclared object stands for the same work.
    if first is not None and (inputs.reader.undeclared or inputs.list_other(first)):
        message = "two different calls of this run have no key=, so only one has taken effect. Give the second a key="
        raise run.reject(errors.InvalidArgument(message, facts={"field": "key"}))
