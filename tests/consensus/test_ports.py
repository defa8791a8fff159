"""The values that cross the boundary of the consensus package."""

import msgspec

from sidecar.consensus.ports import Introduction, Role


def test_default_introduction_message_round_trips():
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(Introduction()), type=Introduction) == Introduction()


def test_roles_are_distinct():
    assert len({Role.FOLLOWER, Role.CANDIDATE, Role.LEADER}) == 3
