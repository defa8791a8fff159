"""The stored form of sessions. The golden scenarios in testdata cover their rules."""

from sidecar.core.coordination.sessions import Session


def test_rows_are_frozen_and_not_gc_tracked():
    assert (Session.__struct_config__.frozen, Session.__struct_config__.gc) == (True, False)
