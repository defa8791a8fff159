"""The export of spans does not hold up a sidecar's exit."""

from __future__ import annotations

import threading

import pytest

from sidecar.observability import traces


def test_stop_abandons_a_hung_export(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("opentelemetry.exporter.otlp.proto.http")
    monkeypatch.setattr(traces, "FLUSH_TIMEOUT_S", 0.01)
    spans = traces.Spans("http://127.0.0.1:1", {}, "1")
    spans._provider.shutdown()
    released = threading.Event()
    ended: list[bool] = []
    monkeypatch.setattr(spans._provider, "shutdown", lambda: ended.append(released.wait(30)))
    spans.stop()
    assert not ended
    released.set()
