"""The stored form of sessions. The golden scenarios in testdata cover their rules."""

from sidecar.core.coordination.sessions import Session


def test_a_row_is_immutable_and_costs_the_garbage_collector_nothing():
    assert (Session.__struct_config__.frozen, Session.__struct_config__.gc) == (True, False)
