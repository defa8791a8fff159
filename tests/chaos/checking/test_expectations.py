"""Each expectation of a fault passes on a healthy history, and fails on each kind of damage."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from chaos.checking import check_history, exit_status
from chaos.checking.expectations import check_expectations
from chaos.history import DueTime, Event, Expectation, Fault, Header, History, Leadership, Sample

S = 1_000_000
FAULT = Fault(number=1, kind="slow-disk", target="n1", from_us=10 * S, until_us=20 * S, about="slow", hit_leader=True)


def event(at_s: int, kind: str, **fields: Any) -> Event:
    return Event(revision=at_s, at_us=at_s * S, kind=kind, subject="job/j", **fields)


def sample(at_s: int, node: str, term: int, role: str = "leader") -> Sample:
    return Sample(at_us=at_s * S, node=node, up=True, role=role, term=term)


def due(at_s: int) -> DueTime:
    return DueTime(job="j", due_ms=at_s, expected_us=at_s * S, outcomes=("succeeded",))


SAMPLES = [sample(5, "n1", 1), sample(15, "n1", 1)]
SUCCESS = event(13, "occurrence ended", due_ms=12, why="succeeded")
EVENTS = [event(1, "session opened", session="a"), SUCCESS, event(30, "session closed", session="a")]
VISIT = [event(11, "session opened", session="v"), event(12, "session closed", session="v")]
TERM = Leadership(client="a", token=1, from_us=S, until_us=30 * S)


def history(expectation: Expectation, fault: Fault = FAULT, **changes: Any) -> History:
    header = Header(scenario="s", started_wall_ms=0, started_us=0, nodes=("n1", "n2"))
    healthy = History(header=header, samples=SAMPLES, events=EVENTS, leaderships=[TERM], due_times=[due(12), due(19)])
    return replace(healthy, faults=[replace(fault, expect=(expectation,))], **changes)


@pytest.mark.parametrize(
    ("expectation", "changes", "instead"),
    [
        ("same-leader", {}, ""),
        ("same-leader", {"samples": [*SAMPLES, sample(16, "n2", 2, "candidate")]}, "the Raft term rose from 1 to 2"),
        ("same-leader", {"samples": [*SAMPLES, sample(21, "n1", 2)]}, "the Raft term rose from 1 to 2"),
        ("same-leader", {"samples": SAMPLES[:1]}, "no node led"),
        ("new-leader", {"samples": [*SAMPLES, sample(16, "n2", 2)]}, ""),
        ("new-leader", {"samples": [*SAMPLES, sample(21, "n2", 2)]}, "no other node led at its end"),
        ("new-leader", {"fault": replace(FAULT, target="n2", hit_leader=False)}, "the fault did not hit the leader"),
        ("sessions-kept", {"events": [*EVENTS, *VISIT]}, ""),
        ("sessions-kept", {"events": [*EVENTS, event(21, "session expired", session="b")]}, "1 sessions ended"),
        ("sessions-kept", {"events": [*EVENTS, VISIT[1]]}, "1 sessions ended"),
        ("sessions-kept", {"events": [*EVENTS, VISIT[0]]}, "1 sessions were replaced"),
        ("sessions-kept", {"leaderships": [replace(TERM, until_us=15 * S)]}, "1 replicas stopped leading"),
        ("sessions-kept", {"leaderships": [replace(TERM, from_us=15 * S)]}, "1 replicas started leading"),
        ("sessions-kept", {"events": EVENTS[:2]}, "the cluster's events end before the fault does"),
        ("runs-finish", {}, ""),
        ("runs-finish", {"events": [*EVENTS, event(14, "occurrence created")]}, "1 of 3 occurrences succeeded"),
        ("runs-finish", {"events": [replace(SUCCESS, at_us=21 * S)]}, "0 of 2 occurrences succeeded"),
        ("runs-finish", {"events": [replace(SUCCESS, why="failed")]}, "0 of 2 occurrences succeeded"),
        ("runs-finish", {"due_times": []}, "0 of 0 occurrences succeeded"),
    ],
)
def test_expectation_reports_what_happened_instead(expectation: Expectation, changes: Any, instead: str) -> None:
    texts = [each.text for each in check_expectations(history(expectation, **changes))]
    assert texts == ([f"slow: expected {expectation}, but {instead}"] if instead else [])


def test_unmet_expectation_fails_the_run() -> None:
    assert exit_status(check_history(history("same-leader"))) == 0
    assert exit_status(check_history(history("new-leader"))) == 3


@pytest.mark.parametrize(
    ("changes", "instead"),
    [
        ({}, []),
        ({"up": False}, ["n1 did not respond"]),
        ({"at_us": 21 * S}, ["n1 did not respond"]),
        ({"applied": 49}, ["n1 had applied only 49 of 50 entries"]),
        ({"voter": False}, ["n1 had no vote"]),
        ({"ready": False}, ["n1 was not ready"]),
    ],
)
def test_node_rejoins_only_if_it_votes_and_has_caught_up(changes: dict[str, Any], instead: list[str]) -> None:
    healed = replace(sample(19, "n1", 1, "follower"), applied=50, voter=True, ready=True)
    samples = [replace(sample(14, "n2", 1), applied=50), replace(healed, **changes)]
    found = check_expectations(history("rejoins", samples=samples))
    assert [each.text.partition(", but ")[2] for each in found] == instead
