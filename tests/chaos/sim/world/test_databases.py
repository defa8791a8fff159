"""The simulated database behaves like the product's, so that a simulation says something about the product."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

import pytest

from chaos.sim.profiles import Shape
from chaos.sim.world.databases import SimDatabases
from chaos.sim.world.disk import Disk, LogVolume, SimCrash
from chaos.sim.world.timeline import Timeline
from sidecar.consensus.ports import CorruptStore, Database
from sidecar.consensus.sealed import database as product
from sidecar.sealed_rows import Moment, Query, Row

KEYS = [b"k%02d" % number for number in range(15)]


def make_disk() -> Disk:
    return Disk(Timeline(0, Shape()), "n1", LogVolume("n1"))


def draw_rows(rng: random.Random) -> list[Row]:
    """Return a sequence in which each key has at most one row that is not removed."""
    rows: list[Row] = []
    current: dict[bytes, Row] = {}
    for serial in range(1, 61):
        key = rng.choice(KEYS)
        if old := current.pop(key, None):
            rows.append(Row(serial, b"", old.until_ms, b"", removes=old.serial))
        else:
            current[key] = Row(serial, key, rng.randint(1, 9), bytes(rng.randint(0, 60)), rng.random() < 0.3)
            rows.append(current[key])
    return rows


def observe(database: Database, seed: int) -> list[object]:
    """Fill, purge and cut a database, and return what its reads give in between."""
    rng = random.Random(seed)
    database.append(draw_rows(rng))
    database.complete(60)
    seen: list[object] = []
    for written, now_ms in ((20, 0), (35, 3), (50, 5)):
        moment = Moment(written, now_ms)
        while database.purge(moment) or (written == 50 and database.discard_after(written)):
            pass
        for _ in range(15):
            later = Moment(rng.randint(written, 50), rng.randint(now_ms, 6))
            start = rng.choice(KEYS)
            seen.append(database.select(Query(later, tuple(rng.sample(KEYS, rng.randint(1, 9))))))
            seen.append(database.select(Query(later, (), start, b"k13", rng.randint(1, 5), rng.random() < 0.3)))
            seen.append(database.read_block(later, rng.randint(0, 50)))
            seen.append(database.tally_keys(later, start))
            try:
                database.check(Moment(rng.randint(10, 65), rng.randint(0, 6)))
            except CorruptStore:
                seen.append("does not fit")
    return seen


@pytest.mark.parametrize("seed", range(3))
def test_simulated_database_answers_like_sqlite(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = {"BLOCK_ROWS": 4, "BLOCK_BYTES": 120, "FOUND_BYTES": 130, "DELETED_ROWS": 9, "TALLIED_ROWS": 5}
    for name, size in sizes.items():
        monkeypatch.setattr(product, name, size)
    with closing(product.SqliteDatabases(tmp_path)) as databases:
        assert observe(SimDatabases(make_disk()).create(), seed) == observe(databases.create(), seed)


@pytest.mark.parametrize(("step", "rows"), [("before", 0), ("after", 2)])
def test_killed_write_is_all_or_nothing(step: str, rows: int) -> None:
    disk = make_disk()
    database = SimDatabases(disk).create()
    database.complete(0)
    disk.arm(1, only=f"database: {step} append")
    with pytest.raises(SimCrash):
        database.append([Row(1, b"a", 9, b""), Row(2, b"b", 9, b"")])
    assert len(SimDatabases(disk).get(database.number).read_block(Moment(2), 0)) == rows
