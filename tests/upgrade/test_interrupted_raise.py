"""The leader dies while it raises an old state to the oldest level that is served."""

import signal
import sys
from pathlib import Path

import pytest

from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.proposer.proposer import FIRST_RAISE
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, cluster
from tests.upgrade.stored_cluster import Stored, check_no_repairs, launcher, read_disk, start

pytestmark = pytest.mark.process

KILLER = str(Path(__file__).with_name("stored_killer.py"))


def has_raise(nodes, node):
    return any(FIRST_RAISE.reason.encode() in entry.command for entry in read_disk(nodes, node).entries)


# If n1 returns first, an entry that was only appended is overwritten. If n2 does, it inherits its own entry.
@pytest.mark.parametrize(
    ("release", "stage", "returning"),
    [
        ("0.2.0", "appended", ("n1", "n2")),
        ("0.7.0", "appended", ("n2", "n1")),
        ("0.5.0", "committed", ("n1", "n2")),
        ("0.8.0", "committed", ("n2", "n1")),
    ],
    ids=lambda each: each if isinstance(each, str) else each[0],
)
async def test_cluster_opens_after_leader_dies_during_raise(release, stage, returning, tmp_path):
    stored = Stored(release)
    async with cluster(tmp_path / "c") as nodes:
        await stored.fill_and_crash(nodes)

        # Only n2 can win, because its log is longer.
        leader = await nodes.launch("n2", NOW, launcher((sys.executable, KILLER, stage)))
        follower = await nodes.launch("n3", NOW, launcher())
        await eventually(lambda: not leader.running, 2 * STOP_S, "the leader kills itself")
        assert leader.exit_status == -signal.SIGKILL, leader.log_tail(20)
        assert not (await nodes.status("n3")).ready
        await follower.kill()
        assert (has_raise(nodes, "n2"), has_raise(nodes, "n3")) == (True, stage == "committed")

        first, last = returning
        await start(nodes, NOW, first, "n3")
        await stored.check_intact(nodes, "n3")
        await start(nodes, NOW, last)
        await nodes.agree()
        assert (await nodes.status(last)).feature_level.level == OLDEST_SERVED
        await stored.check_intact(nodes, last)
        await stored.check_use(nodes, last)
        check_no_repairs(nodes)
