"""Feature levels: nothing new is written, and no new rule counts, before the log says so."""

from __future__ import annotations

from typing import Annotated

import msgspec
import pytest

from sidecar.core import commands as c
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.defaults import as_of_level, latest_defaults
from sidecar.core.kernel.levels import (
    LEVEL,
    RELEASES,
    Becomes,
    FeatureLevel,
    Since,
    omit_added_defaults,
    required_level,
)
from sidecar.core.kernel.snapshot import SnapshotError
from sidecar.core.machine import Machine
from sidecar.host.version import VERSION
from tests.core.derived import restored


class Old(msgspec.Struct, frozen=True, array_like=True, tag=7):
    name: str
    size: int = 0


class New(msgspec.Struct, frozen=True, array_like=True, tag=7):
    name: str
    size: int = 0
    colour: Annotated[str, Since(2)] = ""
    weight: Annotated[int, Since(3)] = 5


class Box(msgspec.Struct, frozen=True, array_like=True):
    content: tuple[New, ...]
    label: str = ""


def encoded(value: object) -> bytes:
    return msgspec.msgpack.encode(omit_added_defaults(value))


def test_value_without_new_fields_keeps_its_encoding() -> None:
    assert encoded(New("a", 3)) == msgspec.msgpack.encode(Old("a", 3))
    assert encoded(Box((New("a"), New("b")), "x")) == msgspec.msgpack.encode([[Old("a"), Old("b")], "x"])


@pytest.mark.parametrize(
    ("value", "level"), [(New("a"), 1), (New("a", colour="red"), 2), (New("a", weight=6), 3), (New("a", weight=5), 1)]
)
def test_used_new_field_is_encoded_and_requires_its_level(value: New, level: int) -> None:
    assert required_level(value) == required_level(Box((New("z"), value))) == level
    assert msgspec.msgpack.decode(encoded(value), type=New) == value
    assert msgspec.msgpack.decode(encoded(Box((value,))), type=Box) == Box((value,))


def test_field_is_reset_to_default_below_its_feature_level() -> None:
    new = New("a", 3, colour="red", weight=6)
    assert [as_of_level(level, new) for level in (1, 2, 3)] == [New("a", 3), New("a", 3, colour="red"), new]
    assert as_of_level(1, Old("a")) == Old("a")


def test_changed_default_applies_only_from_its_level() -> None:
    class Bounds(msgspec.Struct, frozen=True, array_like=True):
        rows: Annotated[int, Becomes(3, 20)] = 10
        size: int = 1

    assert [as_of_level(level, latest_defaults(Bounds)).rows for level in (1, 2, 3)] == [10, 10, 20]
    assert as_of_level(1, Bounds(rows=15)) == Bounds(rows=15), "somebody has chosen it"


def test_original_field_cannot_follow_a_newer_field() -> None:
    class Wrong(msgspec.Struct, frozen=True, array_like=True):
        new: Annotated[int, Since(2)] = 0
        old: int = 0

    with pytest.raises(TypeError, match="old stands after a later field"):
        omit_added_defaults(Wrong())


def raised(machine: Machine, level: int, release: str = "9.9.9") -> Machine:
    command = c.SetLevel(level=level, release=release, actor="ann", reason="all are new")
    machine.apply(c.Stamp(5, 77), c.Request(command=command))
    return machine


def test_the_level_only_rises_and_is_part_of_the_state() -> None:
    machine = Machine()
    before = machine.digest()
    assert machine.level == 1
    raised(machine, 2, "0.2.0")
    assert (machine.level, machine.feature.actor, machine.feature.wall_ms) == (2, "ann", 77)
    assert machine.digest() != before
    raised(machine, 1)
    assert machine.feature.release == "0.2.0"
    assert restored(machine).feature == machine.feature


def test_snapshot_format_rises_with_feature_level() -> None:
    """They read format 1 only."""
    formats = [msgspec.msgpack.decode(b"".join(m.capture().encode()))[0] for m in (Machine(), raised(Machine(), 2))]
    assert formats == [1, 2]


def test_unsupported_snapshot_level_names_required_release() -> None:
    newer = Machine()
    newer._context.feature = FeatureLevel(level=LEVEL + 1, release="7.0.0")
    wire = msgspec.msgpack.decode(b"".join(newer.capture().encode()))
    wire.append([["a table of the future"]])
    with pytest.raises(SnapshotError, match=rf"level {LEVEL + 1}.* up to {LEVEL}. Run release 7.0.0 or later"):
        Machine().restore(msgspec.msgpack.encode(wire))


def test_every_level_names_its_release() -> None:
    assert list(RELEASES) == list(range(1, LEVEL + 1))
    numbers = [tuple(map(int, release.split("."))) for release in (*RELEASES.values(), VERSION)]
    assert numbers == sorted(numbers), "a level belongs to this release or to an earlier one"


def test_higher_field_limit_applies_from_its_feature_level() -> None:
    bound = field_bounds.Bound(0, 10, later=((2, 99), (4, 500)))
    assert [bound.high_at(level) for level in range(1, 6)] == [10, 99, 99, 500, 500]
