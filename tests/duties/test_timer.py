"""Duties on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from sidecar.duties.timer import AlignedTimer, DutyTimer
from sidecar.host.clock import SystemClock


async def test_timer_survives_failing_task(caplog: pytest.LogCaptureFixture) -> None:
    looked: asyncio.Queue[int] = asyncio.Queue()

    class Failing:
        times = 0

        def attach(self, schedule: Callable[[float], None]) -> None:
            schedule(0.0)

        def poll(self) -> None:
            self.times += 1
            looked.put_nowait(self.times)
            if self.times == 1:
                raise KeyError("what nobody thought of")

    timer = DutyTimer(Failing(), SystemClock())
    timer.start()
    assert [await asyncio.wait_for(looked.get(), 10) for _ in range(2)] == [1, 2]
    timer.stop()
    assert "a background task failed (Failing)" in caplog.text


@pytest.mark.parametrize(
    ("leads", "wanted_s", "given_s"),
    [(True, 10.28, 10.25), (True, 12.03, 12), (True, 10.04, 10.04), (False, 10.28, 11), (False, 12.03, 12)],
)
def test_timers_are_aligned_and_role_change_fires_immediately(monkeypatch, leads, wanted_s, given_s):
    given = []
    monkeypatch.setattr(DutyTimer, "_schedule", lambda _, when_s: given.append(when_s))
    timer = AlignedTimer(Mock(), Mock(monotonic_s=lambda: 10.03), lambda: leads)
    timer._schedule(wanted_s)
    timer.role_changed()
    assert given == [given_s, 10.03]
