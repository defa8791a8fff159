"""Measures whether a run has crossed a threshold: a replay of its requests without that threshold goes differently."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from types import FrameType
from typing import Any
from unittest import mock

from msgspec.structs import replace

from chaos.sim import thresholds
from chaos.sim.checkers.twin import Twins
from sidecar.core.commands import Limits, Request, SetLimits, Stamp
from sidecar.core.kernel.context import LIMITS
from sidecar.core.kernel.snapshot import Captured
from sidecar.core.machine import Machine

SHIPPED = {name: thresholds.read(name) for name in thresholds.CONSTANTS}
LIFTED = 10**12
STATE_EVERY = 50  # requests
# These modules' thresholds change only caches and layouts.
WITHOUT_EFFECT = (
    *("kernel.deadlines.", "kernel.event_history.", "kernel.ordering.", "kernel.snapshot."),
    *("jobs.trimmed.", "jobs.runs.assignment."),
)


class Recording:
    """The requests that one machine has applied, with the state and the thresholds that it had before the first."""

    def __init__(self, machine: Machine) -> None:
        self.snapshot = b"".join(machine.capture().encode())
        self.constants = {name: now for name, shipped in SHIPPED.items() if (now := thresholds.read(name)) != shipped}
        self.requests: list[tuple[Stamp, Request]] = []
        self._observed: list[object] = []

    def lowered(self, name: str) -> Recording:
        """Return the same requests, with a constant at its lowest value. The requests set the limits themselves."""
        other = copy(self)
        other.constants = self.constants | ({name: thresholds.LOWEST.get(name, 1)} if name in SHIPPED else {})
        other._observed = []
        return other

    def check_restarts(self) -> None:
        """Raise ``Divergence`` if a restart at one of about ten places would change something."""
        with thresholds.applied(self.constants):
            twins = Twins(Machine())
            twins.machine.restore(self.snapshot)
            for number, (stamp, request) in enumerate(self.requests):
                twins.follow(stamp, request, *twins.machine.apply(stamp, request))
                if number % (1 + len(self.requests) // 10) == 0:
                    twins.restart()
            twins.restart()

    def crosses(self, name: str) -> bool:
        lifted = {name: LIFTED} if name in SHIPPED else {}
        # An age may be stored as a deadline, so that the state would differ even if it never passed.
        if name.startswith(WITHOUT_EFFECT) or name.endswith("_MS"):
            return self._count_lines(name, {}) != self._count_lines(name, lifted)
        with thresholds.applied(self.constants):
            self._observed = self._observed or list(self._replay({}))
            with thresholds.applied(lifted):
                other = self._replay({} if lifted else {name: LIFTED})
                return any(one != two for one, two in zip(self._observed, other, strict=True))

    def _replay(self, limits: dict[str, int]) -> Iterator[object]:
        """Yield every result and some states. End with a snapshot and its load, which have thresholds too."""
        machine = Machine()
        machine.restore(self.snapshot)
        machine._context.limits = replace(machine.limits, **limits)
        for number, (stamp, request) in enumerate(self.requests, start=1):
            if isinstance(request.command, SetLimits):
                command = SetLimits(limits=replace(request.command.limits, **limits))
                yield machine.apply(stamp, replace(request, command=command, key=None))
            else:
                yield machine.apply(stamp, request)
            if number % STATE_EVERY == 0 or number == len(self.requests):
                yield Captured(machine.collect_state() | {LIMITS: Limits()}).digest()
        machine.restore(b"".join(machine.capture().encode()))

    def _count_lines(self, name: str, lifted: dict[str, int]) -> Counter[int]:
        """Return how often a replay executes each line of the threshold's module."""
        file = sys.modules[f"sidecar.core.{name.rpartition('.')[0]}"].__file__
        lines: Counter[int] = Counter()

        def count(frame: FrameType, *_: object) -> Any:
            lines[frame.f_lineno] += 1
            return count

        tracer = sys.gettrace()
        with thresholds.applied(self.constants | lifted):
            sys.settrace(lambda frame, *_: count if frame.f_code.co_filename == file else None)
            try:
                list(self._replay({}))
            finally:
                sys.settrace(tracer)
        return lines


@contextmanager
def record() -> Iterator[list[Recording]]:
    """Record all machines in the ``with`` block. Afterwards, the list holds the recordings, longest first."""
    by_state: dict[object, Recording] = {}
    apply = Machine.apply

    def recorded(machine: Machine, stamp: Stamp, request: Request) -> Any:
        if machine._context not in by_state:
            by_state[machine._context] = Recording(machine)
        by_state[machine._context].requests.append((stamp, request))
        return apply(machine, stamp, request)

    recordings: list[Recording] = []
    with mock.patch.object(Machine, "apply", recorded):
        yield recordings
    recordings += sorted(by_state.values(), key=lambda each: -len(each.requests))
