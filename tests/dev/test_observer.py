"""The observer of a development cluster."""

from __future__ import annotations

import asyncio

import pytest

from sidecar.dev.cluster import NODES, DevCluster
from sidecar.dev.observer import Observed, Observer, Status


async def test_watch_survives_nodes_that_stop_responding(cluster: DevCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = Observed(statuses={name: Status() for name in NODES})
    observer = Observer(cluster, seen)

    async def watch_on(name: str, revision: int) -> int:
        if name == NODES[-1]:
            raise asyncio.CancelledError
        seen.statuses = {}
        return 0  # the revision is no longer retained

    monkeypatch.setattr(observer, "_watch_on", watch_on)
    with pytest.raises(asyncio.CancelledError):
        await observer._watch()
    await observer.stop()
