"""Each rule bites: a small bad history for every kind of finding, and a good one that is almost like it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from chaos.checking import check_history, exit_status
from chaos.checking.nodes import LIVENESS
from chaos.history import GIVEN_UP, Belief, DueTime, Effect, Event, Fault, History, Process, Sample
from chaos.verdict import Outage
from tests.chaos.histories import history

S = 1_000_000
MINUTE = 60 * S


def belief(client: str, token: int, from_ms: int, until_ms: int) -> Belief:
    return Belief(client=client, subject="lease/x", token=token, from_us=from_ms * 1000, until_us=until_ms * 1000)


def sample(node: str, at_us: int, **said: Any) -> Sample:
    return Sample(node=node, at_us=at_us, up=True, **said)


def effects(*done: tuple[str, int, int], parts: int = 2, repeatable: bool = False) -> list[Effect]:
    """Each: who, with which token, which part. All for the due time at 0 of the job j."""
    return [
        Effect(
            agent=client,
            job="j",
            due_ms=0,
            attempt=token,
            token=token,
            part=part,
            parts=parts,
            at_us=place,
            repeatable=repeatable,
        )
        for place, (client, token, part) in enumerate(done)
    ]


def due(*outcomes: str) -> list[DueTime]:
    return [DueTime(job="j", due_ms=0, outcomes=outcomes)]


def after_fault(ready_at_us: int, **of_fault: Any) -> History:
    """A fault of a second, and nodes that are not ready before some time."""
    return history(
        f"a acquire lease/x {ready_at_us // 1000}..{ready_at_us // 1000 + 1} token=1",
        recovery_ms_max=5_000,
        faults=[Fault(number=1, kind="kill", target="n1", about="", from_us=0, **{"until_us": S, **of_fault})],
        samples=[
            sample(node, at_us, ready=at_us >= ready_at_us)
            for at_us in range(0, 12 * S, S)
            for node in ("n1", "n2", "n3")
        ],
    )


def after_end(sessions: int, at_us: int = 20 * S) -> History:
    return history(
        leftover_ms_max=10_000,
        processes=[Process(name="a", kind="agent", from_us=0, until_us=S)],
        samples=[sample("n1", at_us, sessions=sessions, leases=0, waiters=0)],
    )


def told(*events: str) -> list[Event]:
    """By the cluster, of lease/x. Each: when, what, to whom or of whom, its token, and why."""
    found = []
    for revision, text in enumerate(events, start=1):
        at_ms, kind, session, token, *why = text.split()
        found.append(
            Event(
                revision=revision, at_us=int(at_ms) * 1000, kind=f"lease {kind}", subject="lease/x", session=session,
                token=int(token), why=" ".join(why),
            )
        )  # fmt: skip
    return found


TWO_TERMS = [sample("n1", 5, role="leader", term=1), sample("n2", 6, role="leader", term=2)]


def life(files: list[int], memory: list[int]) -> History:
    """Return a history of twenty minutes."""
    length_us = 20 * MINUTE
    return history(
        processes=[Process(name="n1", kind="node", from_us=0, until_us=length_us)],
        samples=[
            sample("n1", length_us * place // len(files), open_files=some, memory_bytes=bytes_ << 20)
            for place, (some, bytes_) in enumerate(zip(files, memory, strict=True))
        ],
    )


LEASE = "a acquire lease/x 0..10 token=1 \n b acquire lease/x 20..30 token=2"
COMPLETED = "a begin record/k 0..9 state=new attempt=1 \n a complete record/k 10..20 attempt=1 value=one \n"
STALE = "a release lease/x 100..110 token=1 \n b look lease/x 5000..5010 token=1 stale_ms="

BAD: dict[str, History] = {
    "twice two-holders": history(LEASE, beliefs=[belief("a", 1, 10, 40), belief("b", 2, 30, 60)]),
    "twice expired-early": history(
        "a acquire lease/x 0..10 token=1",
        beliefs=[belief("a", 1, 10, 1300)],
        events=told("5 granted a 1", "1200 expired a 1 session_expired"),
    ),
    "twice granted-twice": history(
        "a acquire lease/x 0..10 unknown error=GIVEN_UP",
        events=told("5 granted a 1", "12 released a 1 cancelled", "30 granted a 2"),
    ),
    "twice told-what-is-lost": history(
        "a acquire lease/x 0..10 token=1 \n a acquire lease/x 90..95 token=1",
        events=told("5 granted a 1", "50 transferred a 1 operator", "50 granted b 2 transfer"),
    ),
    "twice token-repeated": history(LEASE.replace("token=2", "token=1")),
    "other token-order": history(LEASE.replace("token=1", "token=3")),
    "other too-stale": history("a acquire lease/x 0..10 token=1 \n" + STALE + "5"),
    "twice completed-twice": history(COMPLETED + "b begin record/k 30..40 state=completed attempt=1 value=two"),
    "never lost-write": history(COMPLETED + "b read record/k 30..40 state=absent"),
    "never no-outcome": history(due_times=due()),
    "twice two-outcomes": history(due_times=due("succeeded", "missed: deadline")),
    "slow unread": history(due_times=[DueTime(job="j", due_ms=0, outcomes=(), unread=True)]),
    "slow no-end": history(due_times=due("retrying")),
    "never no-effect": history(
        due_times=[*due("succeeded"), DueTime(job="j", due_ms=1, outcomes=("succeeded",))],
        effects=effects(("a", 1, 0), ("a", 1, 1)),
    ),
    "partially partial-effect": history(due_times=due("succeeded"), effects=effects(("a", 1, 0))),
    "other ran-unrecorded": history(due_times=due("skipped: paused k5"), effects=effects(("a", 1, 0))),
    "twice effect-twice": history(due_times=due("succeeded"), effects=effects(("a", 1, 0), ("a", 1, 1), ("b", 2, 0))),
    "other digest": history(
        samples=[sample("n1", 5, applied=9, digest="one"), sample("n2", 6, applied=9, digest="other")]
    ),
    "other two-leaders": history(
        samples=[sample("n1", 5, role="leader", term=2), sample("n2", 6, role="leader", term=2)]
    ),
    "slow needless-election": history(elections_max=0, samples=TWO_TERMS),
    "slow standstill": history(
        "a acquire lease/x 0..10 token=1 \n a release lease/x 20..2030 token=1", standstill_ms_max=2_000
    ),
    "slow unanswered": history(
        "a look lease/x 0..10 \n a look lease/x 20..30 refused error=NO_LEADER", answered_percent_min=60
    ),
    "other left-over": after_end(sessions=2),
    "other grows": life(files=list(range(50, 170)), memory=[100] * 120),
}

GOOD: dict[str, History] = {
    "one after the other": history(LEASE, beliefs=[belief("a", 1, 10, 15), belief("b", 2, 30, 60)]),
    "taken away after its end, given up and granted once, asked again in another session": history(
        """
        a acquire lease/x 0..10 token=1
        b acquire lease/x 2000..2010 unknown
        c acquire lease/x 3000.. token=0
        c acquire lease/x 3000..3100 session= unknown
        """,
        beliefs=[belief("a", 1, 10, 1200)],
        events=told(
            "5 granted a 1",
            "1205 expired a 1 session_expired",
            "2005 granted b 2",
            "2015 released b 2 cancelled",
            "3005 granted c 3",
            "3010 expired c 3 session_expired",
            "3050 granted c 4",
        ),
    ),
    "a leader whose clock is behind": history(
        "a acquire lease/x 500..510 token=1 \n a release lease/x 600..610 token=1",
        beliefs=[belief("a", 1, 510, 600)],
        events=told("105 granted a 1", "205 released a 1 released"),
    ),
    "two acquires at once, answered the other way round": history(
        "a acquire lease/x 0..50 token=1 \n b acquire lease/x 20..30 token=2", beliefs=[belief("a", 1, 1, 2)]
    ),
    "a local read that says how old it is": history("a acquire lease/x 0..10 token=1 \n" + STALE + "4900"),
    "a local read that does not know": history("a acquire lease/x 0..10 token=1 \n" + STALE + "-1"),
    "the same result again": history(COMPLETED + "b begin record/k 15..40 state=completed attempt=1 value=one"),
    "missed, with its reason": history(due_times=due("missed: deadline")),
    "an attempt goes on where another died": history(
        due_times=due("succeeded"), effects=effects(("a", 1, 0), ("b", 2, 1))
    ),
    "an attempt repeats a repeatable part": history(
        due_times=due("succeeded"), effects=effects(("a", 1, 0), ("b", 2, 0), ("b", 2, 1), repeatable=True)
    ),
    "another term, another leader": history(
        samples=[sample("n1", 5, role="leader", term=2), sample("n2", 6, role="leader", term=3)]
    ),
    "back in time": after_fault(3 * S),
    "a node that was not brought back is not waited for": history(
        recovery_ms_max=5_000,
        faults=[Fault(number=1, kind="kill", target="n1", about="", from_us=0)],
        samples=[
            sample("n1", 9 * S),
            sample("n2", 2 * S, ready=True),
            sample("n2", 9 * S),
            sample("n3", S, ready=True),
        ],
    ),
    "an election that had a reason": history(elections_max=1, samples=TWO_TERMS),
    "sessions that have not run out yet": after_end(sessions=2, at_us=5 * S),
    "growth that ends, and memory that comes and goes": life(
        files=[min(50 + place, 120) for place in range(120)], memory=[100 + 40 * (place % 9) for place in range(120)]
    ),
}


@pytest.mark.parametrize(("what", "bad"), BAD.items(), ids=BAD)
def test_checker_finds_each_kind_of_violation(what: str, bad: History) -> None:
    verdict = check_history(bad)
    assert [f"{finding.count} {finding.kind}" for finding in verdict.findings] == [what]
    assert exit_status(verdict) == (3 if what.split()[1] in LIVENESS else 1)


@pytest.mark.parametrize("good", GOOD.values(), ids=GOOD)
def test_valid_history_has_no_findings(good: History) -> None:
    verdict = check_history(good)
    assert verdict.findings == ()
    assert exit_status(verdict) == 0


def test_slow_recovery_is_reported_per_node_and_for_writes() -> None:
    verdict = check_history(after_fault(9 * S))
    assert [finding.subject for finding in verdict.findings] == ["n1", "n2", "n3", "cluster"]
    assert {(finding.kind, finding.count) for finding in verdict.findings} == {("not-recovered", "slow")}
    assert exit_status(verdict) == 3


def test_outage_ends_at_first_change_started_after_fault() -> None:
    struck = Fault(
        number=1, kind="kill", target="n1", about="", from_us=20_000, until_us=90_000, hit_leader=True,
        hit_holder="lease/x",
    )  # fmt: skip
    follower = Fault(number=2, kind="kill", target="n3", about="", from_us=400_000, until_us=450_000)
    most = Fault(number=3, kind="partition", target="n1, n2", about="", from_us=500_000)
    verdict = check_history(
        history(
            """
            a acquire lease/x 0..10 token=1
            a check lease/x 15..90 token=1 state=current
            c acquire lease/y 15..60 token=2
            b acquire lease/x 30.. token=0
            b acquire lease/x 40..300 token=3
            c release lease/y 70..220 token=2
            """,
            beliefs=[belief("a", 1, 10, 20), belief("b", 3, 300, 400)],
            faults=[struck, follower, most],
        )
    )
    assert verdict.outages == (
        Outage(fault=1, kind="kill", leaderless_us=200_000, holderless_us=280_000),
        Outage(fault=2, kind="kill"),
        Outage(fault=3, kind="partition"),
    )


@pytest.mark.parametrize(
    ("ready", "other_us", "alone"),
    [
        (True, (1_000, 15_000), True),
        (False, (1_000, 15_000), False),  # its fault is over, and it is still starting
        (True, (1_000, 25_000), False),
        (True, (100_000, 110_000), False),  # it struck before the outage was over
        (True, (300_000, 310_000), True),
    ],
)
def test_outage_is_attributed_to_fault_only_if_no_other_overlaps(
    ready: bool, other_us: tuple[int, int], alone: bool
) -> None:
    struck = Fault(number=1, kind="isolate", target="n1", about="", from_us=20_000, until_us=30_000, hit_leader=True)
    other = Fault(number=2, kind="kill", target="n2", about="", from_us=other_us[0], until_us=other_us[1])
    samples = [sample("n1", 0), sample("n2", 18_000, ready=ready), sample("n2", 21_000, ready=not ready)]
    verdict = check_history(history("a acquire lease/x 30..200 token=1", faults=[struck, other], samples=samples))
    assert verdict.outages[0] == Outage(fault=1, kind="isolate", leaderless_us=180_000, alone=alone)


def test_verdict_counts_answered_requests_stalls_and_leaders() -> None:
    """An undecided request is unanswered, a held lease is an answer, and an abandoned request does not count."""
    found = history(
        """
        a acquire lease/x 0..10 token=1
        b acquire lease/x 20..30 refused state=held token=1 error=LEASE_HELD
        b acquire lease/x 40..540 refused state=NO_LEADER error=NO_LEADER
        c look lease/x 50..60 unknown
        c begin record/k 100..700 state=new attempt=1
        d begin record/l 800..
        """,
        samples=[*TWO_TERMS, sample("n1", 9, role="leader", term=2)],
    )
    found.operations = [replace(each, error=GIVEN_UP) if each.action == "look" else each for each in found.operations]
    served = check_history(found).service
    assert (served.asked, served.answered) == (4, 3)
    assert served.standstill_us == 660_000, "from the first question to the next answer"
    assert (served.leaders, served.in_one_term) == (3, 2)


def test_latency_counts_from_scheduled_start() -> None:
    lines = "\n".join(f"a look lease/x {place * 1000}..{place * 1000 + place}" for place in range(1, 101))
    looks = check_history(history(lines)).latencies["look"]
    assert (looks.count, looks.p50_us, looks.p99_us, looks.worst_us) == (100, 50_000, 99_000, 100_000)


def test_late_requests_reveal_overloaded_machine() -> None:
    found = history("a look lease/x 0..10 \n a look lease/x 20..30 refused error=NO_LEADER", answered_percent_min=60)
    assert not check_history(found).overload
    found.operations = [replace(each, intended_us=each.start_us - 70_000) for each in found.operations]
    assert "one request in ten was sent 0.070 s late" in check_history(found).overload
