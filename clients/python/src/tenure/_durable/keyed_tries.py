"""Tells the handler's own retry of a step with a key from its next item, which may have the same key.

Rules
  * A call retries a failure of this attempt only if its arguments, ``self`` and closure are the same objects or equal
    data, and the handler has not changed them in between. Such calls share a *series*.
  * Any other call after a failure keeps its own place, and gets a *stamp*: a digest of its arguments.
  * It may still be a retry, with a new client. If the next attempt's first try succeeds, the next item would come to
    its place. So it is then *displaced*, and its result goes only to a call with its stamp.
  * The failed item has not come to its further steps, whose keys later items may have used. So each of those results
    stays *behind* its own item's counterpart of the failed call, until the attempt has reached that.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from tenure._durable.calls import call_id
from tenure._durable.definitions import Definition
from tenure._durable.journal.entries import Entry

# The stamp of a call whose digest is that of the failure, and so does not show its item. It matches no call.
UNCLEAR = "?"
# By a step's group and a digest: the series and the values of the first failure that no call has retried.
Failures = dict[str, dict[str, tuple[str, Sequence[object]]]]


class KeyedTry:
    def __init__(
        self, failures: Failures, definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._failures = failures
        self._digest = functools.partial(definition.digest_arguments, args, kwargs)
        self._list_values = functools.partial(definition.list_inputs, args, kwargs)

    def digest(self) -> str:
        try:
            return call_id(self._digest())
        except Exception:  # noqa: BLE001  a step with a key may take any object, and reading that must not fail it
            return "unreadable"

    def mark(self, entry: Entry) -> None:
        entry.series = entry.stamp = ""
        failures = self._failures.get(entry.group)
        if not failures:
            return
        digest = self.digest()
        series, values = failures.get(digest, ("", None))
        if values is not None and _is_equal(values, self._list_values()):
            entry.series = series
            failures.pop(digest, None)
        if failures:
            entry.stamp = UNCLEAR if digest in failures else digest

    def note_failure(self, entry: Entry) -> None:
        entry.series = entry.series or entry.label
        failures = self._failures.setdefault(entry.group, {})
        failures.setdefault(self.digest(), (entry.series, self._list_values()))


def _is_equal(before: Sequence[object], now: Sequence[object]) -> bool:
    try:
        return all(old is new or (type(old) is type(new) and old == new) for old, new in zip(before, now, strict=True))
    except Exception:  # noqa: BLE001  a comparison may raise anything
        return False
