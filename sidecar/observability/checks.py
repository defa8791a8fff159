"""Keeps the failure of a periodic check from ending the process, or from stopping the other checks.

A process exits only if a task that it cannot serve without has failed: a voter's consensus loop, or a relay's search
for voters. Any other check is repeated when it is next due. A check on which safety depends must record the unsafe
verdict before it raises.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sidecar.observability.logs import Log

log = Log("tenure.sampler")


class Checks:
    def __init__(self) -> None:
        self._failures: dict[str, str] = {}

    def warnings(self) -> list[str]:
        return [f"cannot check {subject}: {error}. See the sidecar's log" for subject, error in self._failures.items()]

    @contextmanager
    def guard(self, subject: str) -> Iterator[None]:
        """Catch any exception of the block. Log only the first of a series, and warn until the block succeeds."""
        try:
            yield
        except Exception as error:
            if subject not in self._failures:
                log.exception("a periodic check failed, and will be repeated", of=subject)
            self._failures[subject] = str(error) or repr(error)
        else:
            if self._failures.pop(subject, ""):
                log.info("a periodic check works again", of=subject)
