"""The stored form of sessions. The golden scenarios in testdata cover their rules."""

from sidecar.core import commands as c
from sidecar.core.coordination.sessions import Session
from tests.core.job_world import World


def test_rows_are_frozen_and_not_gc_tracked():
    assert (Session.__struct_config__.frozen, Session.__struct_config__.gc) == (True, False)


def test_grace_period_counts_from_the_provisional_detach():
    world = World(level=8)
    session = world.do(c.OpenSession(tenant="t", suffix="y", connection="c", disconnect_grace_ms=1_000)).session
    world.do(c.DetachSession(session=session, connection="c", provisional=True))
    ended_ms = world.now_ms
    world.wait(400)
    world.do(c.DetachSession(session=session, connection="c"))
    assert world.machine.session(session).deadline_ms == ended_ms + 1_000
