"""A part or a callback that is left out fails when the machine is constructed, and never defaults to "allow"."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path
from typing import Any

import pytest

import sidecar.core
from sidecar.core import machine, wiring
from sidecar.core.coordination.record_commands import RecordCommands
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.coordination.switches import Switches
from sidecar.core.coordinator import wiring as coordinator_wiring
from sidecar.core.coordinator.wiring import CoordinatorWiring
from sidecar.core.extensions.approvals.approvals import Approvals
from sidecar.core.extensions.approvals.changes import JobChanges
from sidecar.core.extensions.gates import Gates
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.jobs.holds import Holds
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.limits.limit_queues import LimitQueues
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.machine import Machine
from sidecar.core.wiring import PARTS, Wiring

PROTOCOLS = (*CoordinatorWiring.__bases__, *Wiring.__bases__[1:])
CALLBACKS = sorted(name for protocol in PROTOCOLS for name in vars(protocol) if not name.startswith("_"))


@pytest.mark.parametrize("kind", [Sessions, Switches, RecordCommands, SharedLimits, Jobs, Occurrences])
def test_component_cannot_be_constructed_without_its_callbacks(kind: Any) -> None:
    with pytest.raises(TypeError, match="callbacks"):
        kind(Context())


@pytest.mark.parametrize("name", CALLBACKS)
def test_wiring_class_missing_a_callback_cannot_be_constructed(name: str) -> None:
    (kind,) = (each for each in (CoordinatorWiring, Wiring) if name in vars(each))
    methods = {key: value for key, value in vars(kind).items() if inspect.isfunction(value) and key != name}
    incomplete = type("Incomplete", kind.__bases__, methods)
    assert name in incomplete.__abstractmethods__
    with pytest.raises(TypeError, match=name):
        incomplete(Context(), PARTS)


@pytest.mark.parametrize(
    "missing", [Approvals, Gates, JobChanges, Holds, Notifications, LimitQueues, Occurrences, Runs, RecordCommands]
)
def test_machine_missing_required_component_cannot_be_constructed(
    missing: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts = Wiring(Context(), PARTS).parts
    others = [factory for factory, part in zip(PARTS, parts, strict=True) if not isinstance(part, missing)]
    monkeypatch.setattr(machine, "PARTS", others)
    with pytest.raises(KeyError, match="StartChecks" if missing is Gates else missing.__name__):
        Machine()


@pytest.mark.parametrize(
    "rule", ["Level1Keys", "Level1History", "Level2Doubts", "Level3Evidence", "Level8Eviction", "Level9Retention"]
)
def test_machine_missing_a_seam_cannot_be_constructed(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module = wiring if hasattr(wiring, rule) else coordinator_wiring
    (seam,) = getattr(module, rule).__bases__
    monkeypatch.setattr(module, rule, lambda *_: object())
    with pytest.raises(KeyError, match=seam.__name__):
        Machine()


@pytest.mark.gate
def test_no_attribute_of_the_core_defaults_to_a_lambda() -> None:
    for path in Path(sidecar.core.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Assign | ast.AnnAssign):
                assert not isinstance(node.value, ast.Lambda), f"{path.name}:{node.lineno}: declare a protocol instead"
