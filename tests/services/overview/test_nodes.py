"""The overview's notes about nodes."""

from __future__ import annotations

from unittest.mock import Mock

from sidecar.duties.vitals import PeerReport, Vitals
from sidecar.services.overview.nodes import Nodes


def test_start_at_unknown_time_is_not_noted() -> None:
    runtime = Mock()
    runtime.settings.node_id = "n1"
    runtime.clock.wall_ms.return_value = 9_000
    runtime.vitals_now.return_value = Vitals(uptime_ms=2_000)
    runtime.vitals = Mock(notes=[], reports={"n2": PeerReport(Vitals(), 9_000)})
    assert [(note.wall_ms, note.text) for note in Nodes(runtime).notes()] == [(7_000, "n1 started")]
