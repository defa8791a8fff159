"""Cluster time as a proposer derives it from log entries."""

from __future__ import annotations

import pytest

from tests.proposer.followers import entry, follower_with


def test_cluster_time_counts_from_last_received_entry():
    cluster, host = follower_with()
    host.proposer.received(entry(900_000))
    host.proposer.received(entry(500_000))
    cluster.clock.now_s += 2
    assert host.proposer.cluster_now_ms() == pytest.approx(502_000, abs=1)


@pytest.mark.gate
@pytest.mark.parametrize("leads", [False, True])
def test_cluster_time_continues_from_replayed_entry(leads):
    cluster, follower = follower_with()
    host = cluster.lead() if leads else follower
    host.proposer.apply(99, entry(500_000))
    cluster.clock.now_s += 2
    assert host.proposer.cluster_now_ms() == pytest.approx(502_000, abs=1)
