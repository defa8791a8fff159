"""The lease clock, and the calculation of how long a holder may act."""

from __future__ import annotations

import time

import pytest
import tenure
from hypothesis import given
from hypothesis import strategies as st
from tenure._base import clock
from tenure._base.clock import margin

from tests.client.session_helpers import validity


def test_safety_margin_is_one_percent_with_minimum() -> None:
    assert margin(15_000) == 0.15
    assert margin(500) == margin(100) == 0.005


def test_validity_starts_when_last_confirmed_renewal_was_sent() -> None:
    state = validity()
    assert state.safe_until == float("-inf")
    state.renewed(100.0, 15_000)
    assert state.safe_until == pytest.approx(114.85)
    assert state.cancel_at == pytest.approx(112.85)
    state.renewed(98.0, 15_000)  # an older one that was confirmed late
    assert state.safe_until == pytest.approx(114.85)


def test_disconnect_shortens_validity_until_stream_resumes() -> None:
    state = validity()
    state.renewed(100.0, 15_000)
    state.disconnected(101.0)
    assert state.safe_until == pytest.approx(101.99)
    assert state.cancel_at == pytest.approx(101.49)  # half of the grace is left for cleaning up
    state.disconnected(101.5)  # the first break counts
    assert state.safe_until == pytest.approx(101.99)
    state.attached(101.6, 15_000, 1_000)
    assert state.safe_until == pytest.approx(116.45)


def test_disconnect_never_extends_validity() -> None:
    state = validity(grace_ms=15_000)
    state.renewed(100.0, 15_000)
    state.disconnected(105.0)
    assert state.safe_until == pytest.approx(114.85)


def test_dead_sidecar_does_not_shorten_validity() -> None:
    state = validity()
    state.renewed(100.0, 15_000)
    state.disconnected(101.0)
    state.sidecar_gone(101.0)
    assert state.safe_until == pytest.approx(114.85)


def test_remaining_time_allows_for_an_unnoticed_exit() -> None:
    state = validity()
    state.renewed(100.05, 15_000)
    state.disconnected(101.0)
    assert state.describe_remaining(101.0) == "1.0 s, or for 13.9 s if the sidecar has exited"
    state.sidecar_gone(101.0)
    assert state.describe_remaining(101.0) == "up to 13.9 s"


def test_sidecar_death_does_not_undo_earlier_disconnect() -> None:
    state = validity()
    state.renewed(100.0, 15_000)
    state.disconnected(101.0)
    state.disconnected(101.5)
    state.sidecar_gone(101.5)
    assert state.safe_until == pytest.approx(101.99)


def test_only_renewal_sent_after_disconnect_restores_validity() -> None:
    state = validity()
    state.renewed(100.0, 15_000)
    state.disconnected(101.0)
    state.renewed(100.9, 15_000)
    assert state.cut
    state.renewed(101.1, 15_000)
    assert not state.cut
    state.disconnected(102.0)
    state.disconnected(102.5)
    state.renewed(102.2, 15_000)  # says nothing of the second
    assert state.cut
    state.renewed(102.6, 15_000)
    assert not state.cut


@pytest.mark.gate
@given(
    st.lists(st.tuples(st.sampled_from(["renewed", "attached", "disconnected"]), st.integers(0, 20_000)), max_size=30)
)
def test_safe_until_never_exceeds_server_deadline(steps: list[tuple[str, int]]) -> None:
    """Against a server that renews when the renewal is sent, and cuts when the stream breaks: the earliest it can."""
    state = validity()
    now = 0.0
    deadline = 0.0
    carried = False
    for step, wait_ms in steps:
        now += wait_ms / 1000
        if deadline and now >= deadline:
            return
        if step == "attached":
            state.attached(now, 15_000, 1_000)
            deadline = now + 15
            carried = True
        elif step == "renewed" and carried:
            state.renewed(now, 15_000)
            deadline = now + 15
        elif step == "disconnected" and carried:
            state.disconnected(now)
            deadline = min(deadline, now + 1)
            carried = False
        assert state.safe_until <= deadline or not deadline


def test_public_clock_follows_system_clock() -> None:
    """Other tests may have moved it."""
    before = tenure.now()
    moved = clock._moved
    assert before <= time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) + moved <= tenure.now()


def test_cluster_time_is_converted_with_the_most_precise_observation() -> None:
    cluster = clock.ClusterClock()
    cluster.observe(100.0, 0)
    assert cluster.earliest(15_000, now=100.0) == float("-inf")
    cluster.observe(100.0, 5_000)
    cluster.observe(101.0, 8_000)  # This request took two seconds to reach the cluster.
    assert cluster.earliest(15_000, now=102.0) == pytest.approx(109.98)
    cluster.observe(200.0, 105_500)  # The first observation has lost a second to drift by now.
    assert cluster.earliest(115_500, now=200.0) == pytest.approx(210.0)
