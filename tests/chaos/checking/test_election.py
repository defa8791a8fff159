"""Each check of an election fails on a small history, and the figures count what happened."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos import report
from chaos.checking import check_history, exit_status
from chaos.checking.command import describe
from chaos.history import Fault, History, Leadership, Process, StoreWrite, load, save
from tests.chaos.histories import history

MS = 1_000
OLD = Leadership(client="a1", token=1, from_us=MS, until_us=5_000 * MS)
NEW = Leadership(client="a2", token=2, from_us=2_000 * MS)
STOPPED = replace(OLD, until_us=1_500 * MS)


def write(leader: Leadership, at_ms: int, *, accepted: bool = False, valid: bool = False) -> StoreWrite:
    return StoreWrite(
        client=leader.client, since_us=leader.from_us, token=leader.token, sent_us=at_ms * MS, valid=valid,
        number=at_ms, at_us=at_ms * MS, accepted=accepted,
    )  # fmt: skip


def election(kind: str, old: Leadership, *later: StoreWrite, target: str = "a1", until_ms: int = 3_000) -> History:
    """Return a history in which a2 replaces a1 during one fault."""
    fault = Fault(
        number=1, kind=kind, target=target, about="", from_us=100 * MS, until_us=until_ms * MS,
        hit_holder="lease/leader",
    )  # fmt: skip
    writes = [write(old, 90, accepted=True, valid=True), write(NEW, 2_090, accepted=True, valid=True), *later]
    return history("a acquire lease/x 0..10 token=1", leaderships=[old, NEW], store_writes=writes, faults=[fault])


@pytest.mark.parametrize(
    ("kind", "bad"),
    [
        ("leaders-overlap", election("isolate", OLD)),
        ("leaders-overlap", election("agent-deploy", replace(OLD, until_us=None))),
        ("leaders-overlap", election("agent-pause", OLD, target="a3")),
        ("leaders-overlap", election("agent-pause", OLD, until_ms=1_000)),
        ("leaders-overlap", election("agent-pause", OLD, *(write(OLD, at_ms) for at_ms in range(3_001, 3_012)))),
        ("leaders-overlap", election("leader-waits", OLD)),
        ("stale-write", election("leader-blocks", OLD, write(OLD, 3_001, accepted=True))),
        ("valid-after-loss", election("agent-pause", OLD, write(OLD, 3_001, valid=True))),
        ("stale-write", election("agent-pause", OLD, write(OLD, 3_001, accepted=True))),
        ("token-order", election("isolate", replace(STOPPED, token=2))),
    ],
)
def test_each_election_check_can_fail(kind: str, bad: History) -> None:
    verdict = check_history(bad)
    assert [finding.kind for finding in verdict.findings] == [kind]
    assert exit_status(verdict) == 1


def test_frozen_leader_counts_as_overlap_in_both_reports(tmp_path: Path) -> None:
    save(election("agent-pause", OLD, write(OLD, 3_001)), tmp_path / "saved.jsonl")
    saved = load(tmp_path / "saved.jsonl")
    verdict = check_history(saved)
    assert verdict.clean and not verdict.undecided
    assert " ".join(describe("saved", saved, verdict)[3].split()) == "agent-pause: frozen 1 1 2.00 s 2.00 s 1"
    page = report.write([(saved, verdict)], tmp_path).read_text(encoding="utf-8")
    assert page.index("agent-pause: frozen") < page.index("happened twice")


def test_freeze_without_stale_write_is_undecided() -> None:
    assert "no stale write" in check_history(election("agent-pause", OLD)).undecided[0]


def test_killed_leader_ends_with_its_process() -> None:
    killed = election("agent-kill", replace(OLD, until_us=None))
    killed.processes.append(Process(name="a1", kind="agent", from_us=0, until_us=100 * MS))
    verdict = check_history(killed)
    assert verdict.clean
    assert verdict.election and verdict.election.failovers[0].overlaps == 0


def test_endless_vacancy_is_slow_and_measured() -> None:
    vacant = election("isolate", STOPPED)
    vacant.header = replace(vacant.header, unsettled_us=20_090 * MS)
    verdict = check_history(vacant)
    assert [finding.count for finding in verdict.findings] == ["slow"]
    assert exit_status(verdict) == 3
    assert verdict.election and verdict.election.failovers[0].leaderless_us == 18_000 * MS
