"""Answers that fit into one order, and answers that do not, for each kind of subject."""

from __future__ import annotations

import pytest

from chaos.checking import linearizability
from chaos.history import Belief
from tests.chaos.histories import operations

GOOD = {
    "one after the other": """
        a acquire lease/x 0..10 token=1
        a release lease/x 20..30 token=1
        b acquire lease/x 40..50 token=2
    """,
    "who waits is given it by the release": """
        a acquire lease/x 0..10 token=1
        b acquire lease/x 5..40 token=2
        a release lease/x 20..50 token=1
    """,
    "a lease that runs out after its holder stopped to believe": """
        a acquire lease/x 0..10 token=1
        b acquire lease/x 100..110 token=2
        c look lease/x 120..130 token=2
    """,
    "a grant of which nobody was told, and which runs out": """
        a acquire lease/x 0..
        b acquire lease/x 20..30 refused state=held token=4
        b acquire lease/x 40..50 token=5
    """,
    "the first answer was lost, the second names the same grant": """
        a acquire lease/x 0..
        b look lease/x 20..30 token=1
        a acquire lease/x 40..50 token=1
    """,
    "a release without an answer": """
        a acquire lease/x 0..10 token=1
        a release lease/x 20.. token=1
        b look lease/x 30..40 token=1
        b look lease/x 50..60 token=0
        a check lease/x 60..70 state=stale token=1
    """,
    "a result is told to all who come later": """
        a begin record/k 0..10 state=new attempt=1
        b begin record/k 5..15 state=in_progress attempt=1
        a complete record/k 20..30 attempt=1 value=seven
        b begin record/k 25..35 state=completed attempt=1 value=seven
    """,
    "an attempt whose owner ended is followed by another": """
        a begin record/k 0..10 state=new attempt=1
        b begin record/k 50..60 state=new attempt=2
        a complete record/k 70..80 refused attempt=1 value=one
        b complete record/k 70..80 attempt=2 value=two
    """,
    "an attempt of which nobody was told": """
        a begin record/k 0..
        b begin record/k 20..30 state=in_progress attempt=1
        b begin record/k 50..60 state=new attempt=2
    """,
    "a result that was stored without an answer": """
        a begin record/k 0..10 state=new attempt=1
        a complete record/k 20.. attempt=1 value=seven
        b read record/k 30..40 state=in_progress attempt=1
        b read record/k 50..60 state=completed attempt=1 value=seven
    """,
    "failed, and tried again": """
        a begin record/k 0..10 state=new attempt=1
        a fail record/k 20..30 state=retryable attempt=1
        b read record/k 40..50 state=retryable attempt=1
        b begin record/k 60..70 state=new attempt=2
        b fail record/k 80..90 state=final attempt=2 value=no
        a begin record/k 100..110 state=failed attempt=2 value=no
    """,
    "a switch, set, replaced and cleared": """
        a set switch/j 0..10 value=k5 state=pause
        b read switch/j 20..30 value=k5 state=pause
        a set switch/j 40..50 value=k9 state=kill
        a clear switch/j 60..70 value=k9
        b read switch/j 65..75 value=k9 state=kill
        b read switch/j 80..90
    """,
    "a switch that was set without an answer": """
        a set switch/j 0.. state=kill
        b read switch/j 20..30
        b read switch/j 40..50 value=k5 state=kill
        b clear switch/j 60..70 value=k5
    """,
}

BAD = {
    "granted while its holder relies on it": (
        "granted-while-held",
        """
        a acquire lease/x 0..10 token=1
        b acquire lease/x 20..30 token=2
    """,
    ),
    "an old holder is shown after a new one was": (
        "stale-read",
        """
        a acquire lease/x 0..10 token=1
        a release lease/x 20..30 token=1
        b acquire lease/x 40..50 token=2
        c look lease/x 60..70 token=1
        c look lease/x 80..90 token=2
    """,
    ),
    "a release that never was": (
        "lost-write",
        """
        a acquire lease/x 0..10 token=1
        a release lease/x 20..30 token=1
        b look lease/x 40..50 token=1
        b acquire lease/x 60..70 refused state=held token=1
    """,
    ),
    "held by somebody who never asked": (
        "unexplained",
        """
        a acquire lease/x 0..10 token=1
        a release lease/x 20..30 token=1
        b look lease/x 40..50 token=2
    """,
    ),
    "one lost answer does not explain two unknown holders": (
        "unexplained",
        """
        a acquire lease/x 0..
        b look lease/x 20..30 token=1
        b look lease/x 40..50 token=2
    """,
    ),
    "a token that belongs to another lease": (
        "unexplained",
        """
        a acquire lease/x 0..
        a acquire lease/y 5..9 token=4
        b look lease/x 20..30 token=4
    """,
    ),
    "an attempt that nobody began": (
        "unexplained",
        """
        a begin record/k 0..10 state=in_progress attempt=1
    """,
    ),
    "two attempts at a time": (
        "begun-twice",
        """
        a begin record/k 0..10 state=new attempt=1
        b begin record/k 20..30 state=new attempt=2
        a complete record/k 40..50 attempt=1 value=one
    """,
    ),
    "a completion that comes too late": (
        "late-completion",
        """
        a begin record/k 0..10 state=new attempt=1
        a fail record/k 20..30 state=retryable attempt=1
        a complete record/k 40..50 attempt=1 value=one
    """,
    ),
    "a result that is gone": (
        "begun-twice",
        """
        a begin record/k 0..10 state=new attempt=1
        a complete record/k 20..30 attempt=1 value=one
        b begin record/k 40..50 state=new attempt=1
    """,
    ),
    "a switch that is not there": (
        "stale-read",
        """
        a set switch/j 0..10 value=k5 state=kill
        b read switch/j 20..30
        b read switch/j 40..50 value=k5 state=kill
    """,
    ),
    "a clear that never was": (
        "lost-write",
        """
        a set switch/j 0..10 value=k5 state=kill
        a clear switch/j 20..30 value=k5
        b read switch/j 40..50 value=k5 state=kill
    """,
    ),
}

# Who relies on a lease in these histories, and for how long.
BELIEF = Belief(client="a", subject="lease/x", token=1, from_us=10_000, until_us=60_000)


@pytest.mark.parametrize("text", GOOD.values(), ids=GOOD)
def test_linearizable_history_is_accepted(text: str) -> None:
    assert linearizability(operations(text), [BELIEF]) == ([], [])


@pytest.mark.parametrize(("kind", "text"), BAD.values(), ids=BAD)
def test_non_linearizable_history_is_reported(kind: str, text: str) -> None:
    findings, undecided = linearizability(operations(text), [BELIEF])
    assert [finding.kind for finding in findings] == [kind]
    assert not undecided
