"""The leader tells which nodes it does not hear of, and that they are back."""

from __future__ import annotations

from collections.abc import Callable

from sidecar.consensus.messages import Action
from sidecar.duties.presence import Presence
from tests.consensus.test_members import ask
from tests.support.proposing import ProposingCluster


class Watched:
    def __init__(self) -> None:
        self.cluster = ProposingCluster(3)
        self.cluster.leader()
        self.duties: dict[object, Presence] = {}

    def until(self, condition: Callable[[], bool], milliseconds: int = 10_000) -> None:
        for _ in range(milliseconds // 100):
            if condition():
                return
            self.pass_time()
        raise AssertionError("it did not come about")

    def pass_time(self) -> None:
        self.cluster.run(100)
        for host in self.cluster.proposing.values():
            if host.node is not None:
                duty = self.duties.setdefault(host.node, Presence(host.proposer, host.node, host.clock))
                duty.poll()

    def away(self) -> tuple[str, ...]:
        return self.cluster.lead().machine.nodes_away


def test_lost_node_is_marked_away_until_it_returns() -> None:
    watched = Watched()
    lost = watched.cluster.follow()[0].name
    watched.cluster.crash(lost)
    watched.until(lambda: watched.away() == (lost,))
    watched.cluster.restart(lost)
    watched.until(lambda: watched.away() == ())


def test_new_leader_marks_only_old_leader_away() -> None:
    watched = Watched()
    lost = watched.cluster.lead().name
    watched.cluster.crash(lost)
    seen: set[tuple[str, ...]] = set()

    def told() -> bool:
        seen.update(host.machine.nodes_away for host in watched.cluster.proposing.values() if host.node is not None)
        return (lost,) in seen

    watched.until(told)
    assert seen == {(), (lost,)}


def test_nothing_is_proposed_if_all_are_present() -> None:
    watched = Watched()
    index = watched.cluster.lead().applied_index()
    for _ in range(40):
        watched.pass_time()
    assert watched.away() == ()
    assert watched.cluster.lead().applied_index() == index


def test_removed_node_is_marked_away() -> None:
    watched = Watched()
    watched.pass_time()
    removed = watched.cluster.follow()[0].name
    ask(watched.cluster, Action.REMOVE, removed)
    watched.until(lambda: watched.away() == (removed,))
