"""Each of Raft's invariants fails on a history that breaks it, and holds on the nearest correct history."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from chaos.sim.profiles import Shape
from chaos.sim.world.disk import LogVolume
from chaos.sim.world.raft_invariants import State
from chaos.sim.world.world import World
from sidecar.consensus.members import encode_roster, with_roster
from sidecar.consensus.messages import NO_OP, Admit, Appended, Body, Roster, VotingStatus, decode, encode
from sidecar.consensus.ports import Entry, SnapshotMeta

VOTERS = ("n1", "n2", "n3")
WITH_LEARNER = Roster(3, dict.fromkeys((*VOTERS, "n4"), "address"), VOTERS, VOTERS)
FOUR_VOTERS = Roster(3, WITH_LEARNER.addresses, (*VOTERS, "n4"), VOTERS)


class History:
    """Nodes whose steps the test makes up. At the start, n1 leads term 1, and all nodes have its entry 2."""

    def __init__(self) -> None:
        self.world = World(0, Shape())
        self.nodes = {}
        for name in (*VOTERS, "n4"):
            volume = self.world.volumes[name] = LogVolume(name)
            volume.durable.entries = [Entry(1, 0, NO_OP), Entry(2, 1, NO_OP)]
            self.nodes[name] = self.world.raft.watch(name, volume.durable.copy(), VOTERS, State(1, False, 1, 2, 1))
        self.elect("n1", 1, "n2")

    def step(self, name: str, **changes: int) -> None:
        node = self.nodes[name]
        last = node.image.entries[-1]
        self.world.raft.after_step(node, node.now._replace(last_index=last.index, last_term=last.term, **changes))

    def elect(self, name: str, term: int, voter: str) -> None:
        self.world.checkers.on_vote(voter, term, term, name)
        self.step(name, term=term, leads=True)

    def append(self, names: str, term: int, command: bytes = NO_OP, *, durable: bool = True) -> None:
        for name in names.split():
            image = self.nodes[name].image
            entry = Entry(image.entries[-1].index + 1, term, command)
            self.world.checkers.on_append(name, image, entry)
            image.entries.append(entry)
            if durable:
                self.world.volumes[name].durable = image.copy()
            self.step(name)

    def send(self, name: str, term: int, body: Body) -> None:
        self.world.raft.on_send(self.nodes[name], "n4", decode(encode(term, 1, 0, body), 1_000))

    def acknowledge(self, name: str, term: int, match: int) -> None:
        self.send(name, term, Appended(True, match, 0, VotingStatus.VOTER))

    def snapshot(self, name: str, index: int, roster: Roster | None) -> None:
        self.world.volumes[name].files["file"] = b"".join(with_roster(roster, [b""])) if roster else b"state"
        self.nodes[name].image.snapshot = SnapshotMeta(index, 1, 1, "file", 0, "")
        self.step(name)


Case = Callable[[History, bool], None]
CASES: list[tuple[str, Case]] = []


def breaks(kind: str) -> Callable[[Case], None]:
    """Register a history. It must cause the violation ``kind`` if its second argument is true, and none otherwise."""
    return lambda case: CASES.append((kind, case))


@breaks("election-safety")
def a_learner_elects_a_leader(history: History, wrong: bool) -> None:
    history.elect("n2", 2, "n4" if wrong else "n3")


@breaks("false-acknowledgement")
def a_follower_acknowledges_the_entry_of_an_earlier_leader(history: History, wrong: bool) -> None:
    history.append("n1", 1)
    history.elect("n2", 2, "n3")
    history.acknowledge("n1", 2, 3 if wrong else 2)


@breaks("false-acknowledgement")
def a_follower_acknowledges_an_entry_before_it_is_durable(history: History, wrong: bool) -> None:
    history.append("n1 n2", 1, durable=not wrong)
    history.acknowledge("n2", 1, 3)


@breaks("leader-append-only")
def a_leader_removes_an_entry(history: History, wrong: bool) -> None:
    history.append("n1", 1)
    history.nodes["n1"].image.entries.pop()
    history.step("n1", leads=wrong)


@breaks("leader-completeness")
def a_node_without_a_committed_entry_is_elected(history: History, wrong: bool) -> None:
    history.append("n1 n2", 1)
    history.step("n1", commit_index=3)
    history.elect(*(("n3", 2, "n2") if wrong else ("n2", 2, "n3")))


@breaks("leader-completeness")
def an_old_leader_commits_an_entry_that_the_new_leader_lacks(history: History, wrong: bool) -> None:
    history.append("n1 n2", 1)
    history.elect(*(("n3", 2, "n2") if wrong else ("n2", 2, "n3")))
    history.step("n1", commit_index=3)


@breaks("commit-without-quorum")
def a_leader_counts_a_copy_that_is_not_durable(history: History, wrong: bool) -> None:
    history.append("n1", 1)
    history.append("n2", 1, durable=not wrong)
    history.step("n1", commit_index=3)


@breaks("commit-without-quorum")
def a_leader_counts_a_learner(history: History, wrong: bool) -> None:
    history.append("n1 n4" if wrong else "n1 n2", 1, encode_roster(WITH_LEARNER))
    history.step("n1", commit_index=3)


@breaks("commit-without-quorum")
def a_leader_commits_with_a_majority_of_the_earlier_voters(history: History, wrong: bool) -> None:
    history.append("n1 n2" if wrong else "n1 n2 n4", 1, encode_roster(FOUR_VOTERS))
    history.step("n1", commit_index=3)


@breaks("commit-without-quorum")
def a_leader_commits_an_entry_of_an_earlier_term_by_its_copies(history: History, wrong: bool) -> None:
    history.elect("n2", 2, "n3")
    history.append("n2 n3", 2)
    history.step("n2", commit_index=2 if wrong else 3)


@breaks("state-machine-safety")
def a_follower_commits_another_entry(history: History, wrong: bool) -> None:
    history.append("n1", 1)
    history.elect("n2", 2, "n3")
    history.append("n2 n3", 2)
    history.step("n2", commit_index=3)
    history.step("n1", term=2, leads=False, commit_index=3 if wrong else 2)


@breaks("went-back")
def a_term_falls(history: History, wrong: bool) -> None:
    history.step("n3", term=0 if wrong else 2)


@breaks("went-back")
def a_commit_index_falls(history: History, wrong: bool) -> None:
    history.step("n1", commit_index=2)
    history.step("n1", commit_index=1 if wrong else 2)


@breaks("snapshot-roster")
def a_snapshot_holds_a_later_roster(history: History, wrong: bool) -> None:
    history.step("n1", commit_index=2)
    history.append("n1", 1, encode_roster(WITH_LEARNER))
    history.snapshot("n1", 2, WITH_LEARNER if wrong else None)


@breaks("snapshot-roster")
def a_snapshot_lacks_its_roster(history: History, wrong: bool) -> None:
    history.append("n1 n2", 1, encode_roster(WITH_LEARNER))
    history.step("n1", commit_index=3)
    history.snapshot("n1", 3, None if wrong else WITH_LEARNER)


@breaks("admitted-early")
def a_leader_admits_a_node_under_an_uncommitted_roster(history: History, wrong: bool) -> None:
    history.append("n1 n2", 1, encode_roster(WITH_LEARNER))
    history.step("n1", commit_index=2 if wrong else 3)
    history.send("n1", 1, Admit(3))


@breaks("level-too-early")
def a_leader_raises_the_level_above_that_of_a_learner(history: History, wrong: bool) -> None:
    history.append("n1", 1, encode_roster(WITH_LEARNER))
    history.nodes["n1"].levels = {"n1": 3, "n2": 3, "n3": 3, "n4": 2}
    history.world.raft.on_level_proposed(history.nodes["n1"], 3 if wrong else 2)


@pytest.mark.parametrize(("kind", "case"), CASES, ids=[case.__name__ for _, case in CASES])
@pytest.mark.parametrize("wrong", [True, False], ids=["wrong", "correct"])
def test_invariant_check_flags_bad_history_and_accepts_good_one(kind: str, case: Case, wrong: bool) -> None:
    history = History()
    case(history, wrong)
    assert list(history.world.checkers.violations) == ([kind] if wrong else [])
