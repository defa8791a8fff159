from __future__ import annotations

import logging

import pytest


@pytest.fixture(autouse=True)
def _mute_planned_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("tenure"), "disabled", True)
