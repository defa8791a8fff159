"""A counterexample from the simulator, whose timing seeds seldom repeat."""

from __future__ import annotations

from types import SimpleNamespace

from chaos.sim.profiles import Shape
from chaos.sim.world.databases import SimDatabases
from chaos.sim.world.disk import Disk, LogVolume
from chaos.sim.world.timeline import Timeline
from sidecar.consensus.messages import RowBlock
from sidecar.consensus.ports import SnapshotMeta
from sidecar.consensus.raft import IncomingSnapshot
from sidecar.consensus.sealed.copies import Copies
from sidecar.sealed_rows import Moment


def test_rows_of_one_leader_do_not_complete_anothers_snapshot() -> None:
    """Snapshots at one index need different rows, because each node writes its database at its own pace."""
    old, new = (IncomingSnapshot(SnapshotMeta(9, 2, 2, "", 0, name), has_rows=True) for name in ("old", "new"))
    raft = SimpleNamespace(
        clock=SimpleNamespace(monotonic_s=lambda: 0.0), settings=SimpleNamespace(heartbeat_s=0.1), term=lambda: 2,
        outbox=[], incoming=old, damage="", wanted_state=None,
    )  # fmt: skip
    databases = SimDatabases(Disk(Timeline(0, Shape()), "n1", LogVolume("n1")))
    keeper = SimpleNamespace(databases=databases, has_space=lambda: True, run=lambda work, done: done(work()))
    copies = Copies(raft, keeper, lambda: None)
    copies.advance()
    copies.on_block(RowBlock(0, [], 9, "old", Moment(written=5)))
    copies.advance()

    assert copies.take(new) is None
    assert copies.take(old)[1] == Moment(written=5)
