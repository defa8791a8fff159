"""Each check of a family fails on a small history."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.checking import check_history, exit_status
from chaos.history import Event, Fault, History, MemberTerm, Process, load, save
from tests.chaos.histories import history

S = 1_000_000
OLD = MemberTerm(client="a1", name="customer:0", token=1, from_us=S, until_us=5 * S, read=2, stored=4)
NEW = MemberTerm(client="a2", name="customer:0", token=9, from_us=6 * S, read=4)
LATE = replace(OLD, until_us=7 * S)
PARTITION = Fault(number=1, kind="isolate", target="n1", about="", from_us=4 * S, until_us=8 * S)
FREEZE = replace(PARTITION, number=2, kind="agent-pause", target="a1")


def family(
    old: MemberTerm = OLD,
    new: MemberTerm = NEW,
    others: tuple[str, ...] = ("a1", "a3", "a3", "a3"),
    offers_s: tuple[int, ...] = (3, 5),
    faults: tuple[Fault, ...] = (PARTITION,),
    size: int = 5,
    **parts: Any,
) -> History:
    """Return a history in which one of five members moves. ``others`` are the leaders of the rest."""
    rest = [MemberTerm(client=each, name=f"customer:{n}", token=n, from_us=S) for n, each in enumerate(others, 2)]
    offer: dict[str, Any] = {"kind": "lease changed", "subject": "lease/customer:0", "why": "step_down, to spread"}
    events = [Event(revision=at_s, at_us=at_s * S, **offer) for at_s in offers_s]
    found = history(member_terms=[old, *rest, new], events=events, faults=list(faults), **parts)
    found.header = replace(found.header, family_size=size, family_judged_us=9 * S)
    return found


@pytest.mark.parametrize(
    ("kind", "status", "bad"),
    [
        ("leaders-overlap", 1, family(LATE)),
        ("leaders-overlap", 1, family(LATE, faults=(PARTITION, replace(FREEZE, target="a3")))),
        ("valid-after-loss", 1, family(replace(LATE, was_valid=True), faults=(PARTITION, FREEZE))),
        ("token-order", 1, family(new=replace(NEW, token=1))),
        ("offset-rewound", 1, family(new=replace(NEW, read=3))),
        ("offset-rewound", 1, family(replace(OLD, stored=0), replace(NEW, read=1))),
        ("fault-without-effect", 1, family(offers_s=(1, 5))),
        ("fault-without-effect", 1, family(offers_s=(7,), faults=(replace(PARTITION, from_us=7 * S),))),
        ("fault-without-effect", 1, family(faults=(FREEZE,))),
        ("uneven", 3, family(others=("a1", "a1", "a1", "a1"))),
        ("uneven", 3, family(size=6)),
    ],
)
def test_each_family_check_can_fail(kind: str, status: int, bad: History) -> None:
    verdict = check_history(bad)
    assert ([finding.kind for finding in verdict.findings], exit_status(verdict)) == ([kind], status)


def test_frozen_or_killed_leader_may_overlap() -> None:
    killed = Process(name="a4", kind="agent", from_us=0, until_us=3 * S)
    assert check_history(family(replace(OLD, client="a4", until_us=None), processes=[killed])).clean
    assert check_history(family(LATE, faults=(PARTITION, FREEZE))).clean


def test_terms_survive_saving(tmp_path: Path) -> None:
    save(family(), tmp_path / "saved.jsonl")
    assert load(tmp_path / "saved.jsonl").member_terms == family().member_terms
