"""The checker of late tries, on histories of one request. The cause of its rejection ends at step 2."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.checking import check_history
from chaos.checking.tries import check_request
from chaos.history import Look, TriedRequest, Try
from tests.chaos.histories import history


def build_request(steps: str) -> TriedRequest:
    """Each step is a look with the effects that it sees, the client's release, or a try's answer."""
    tries = []
    looks = []
    effect_ended_us = 1_000
    for number, step in enumerate(steps.split(", ")):
        word, *rest = step.split()
        times: dict[str, Any] = {"start_us": 10 * number, "end_us": 10 * number + 5}
        if word == "look":
            looks.append(Look(effects=tuple(map(int, rest)), **times))
        elif word == "release":
            effect_ended_us = 10 * number
        elif word.isdigit():
            tries.append(Try(node="n1", outcome="done", effect=int(word), **times))
        else:
            outcome: Any = "unknown" if word == "unknown" else "refused"
            error = "" if word == "FAILED" else word  # That is a response to a begin.
            tries.append(Try(node="n1", outcome=outcome, error=error, is_lost=rest == ["lost"], **times))
    return TriedRequest(
        case="acquire",
        subject="x",
        tries=tuple(tries),
        looks=tuple(looks),
        cause_ended_us=20,
        effect_ended_us=effect_ended_us,
    )


@pytest.mark.parametrize(
    "steps",
    [
        "LEASE_HELD, look, LEASE_HELD, unknown, NO_LEADER, look",
        "LEASE_HELD, look, LOCK_DELAY, look",
        "FAILED, look, RECORD_NOT_FOUND, look",
        "NO_LEADER, look, OVERLOADED, DEADLINE, 7, look 7",
        "7, NO_LEADER, 7, look 7",
        "unknown, NO_LEADER, look 6, 7, look 7",  # the first grant reached nobody, and was undone
        "7, look 7, release, LEASE_HELD lost, SESSION_NOT_FOUND lost, look",
        "unknown, ATTEMPT_STALE, look 2",
    ],
)
def test_permitted_answers_pass(steps: str) -> None:
    assert list(check_request(build_request(steps))) == []


@pytest.mark.parametrize(
    ("kind", "steps"),
    [
        ("changed-after-final", "LEASE_HELD, look, 7, look 7"),
        ("changed-after-final", "SWITCHED_OFF, look, unknown, look 7"),
        ("changed-after-final", "LIMIT_REACHED, look, 1, look"),
        ("definite-but-happened", "unknown, SESSION_NOT_FOUND, look 2"),
        ("definite-but-happened", "7, look 7, release, LEASE_HELD, look"),
        ("definite-but-happened", "NO_LEADER, look 7, 7, look 7"),
        ("applied-twice", "7, look 7, release, unknown, look 8"),
        ("applied-twice", "7, 8, look 8"),
        ("grant-undone", "7, look 7, unknown, look"),
        ("wrong-answer", "JOB_NOT_FOUND, look, SWITCHED_OFF, look"),
    ],
)
def test_each_violation_is_found(kind: str, steps: str) -> None:
    assert [finding.kind for finding in check_request(build_request(steps))] == [kind]


@pytest.mark.parametrize(
    ("kinds", "steps"),
    [
        ([], "LEASE_HELD, look, LEASE_HELD, look"),
        (["fault-without-effect"], "LEASE_HELD, LEASE_HELD, look"),
        (["fault-without-effect"], "LEASE_HELD, look, unknown, look"),
        (["fault-without-effect"], "7, look 7, 7, look 7"),
    ],
)
def test_run_without_a_late_try_fails(kinds: list[str], steps: str) -> None:
    verdict = check_history(history(tried_requests=[build_request(steps)]))
    assert [finding.kind for finding in verdict.findings] == kinds
