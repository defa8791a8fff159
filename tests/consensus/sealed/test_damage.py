"""After any damage to a database, a read returns the right rows or raises, and the scrub finds the rest."""

import random
import shutil
from contextlib import closing

import pytest

from sidecar.consensus.ports import CorruptStore, StoreError
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.consensus.sealed.scrub import walk_index, walk_rows
from sidecar.sealed_rows import Moment, Query, Row, count_into

PAGE = 4_096


def make_rows():
    pick = random.Random(0)
    sizes = (20,) * 30 + (9_000,)  # The large ones have overflow pages.
    return [
        Row(serial, pick.randbytes(20), pick.choice((1_000, 2_000)), pick.randbytes(pick.choice(sizes)))
        for serial in range(1, 601)
    ]


ROWS = make_rows()
MOMENT = Moment(len(ROWS), 0, {})
count_into(MOMENT.totals, ROWS)


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    """Return the file's bytes after half of the rows, and after all."""
    found = []
    with closing(SqliteDatabases(tmp_path_factory.mktemp("data"))) as databases:
        database = databases.create()
        database.complete(0)
        for rows in (ROWS[:300], ROWS[300:]):
            database.append(rows)
            found.append(database.path.read_bytes())
    return found


@pytest.fixture
def load(tmp_path):
    opened = []

    def load(content):
        while opened:
            opened.pop().close()
        shutil.rmtree(tmp_path / "sealed", ignore_errors=True)
        (tmp_path / "sealed").mkdir()
        (tmp_path / "sealed/1.sqlite3").write_bytes(content)
        opened.append(SqliteDatabases(tmp_path).get(1))
        return opened[0]

    yield load
    opened.pop().close()


def look_up_all(database):
    database.check(MOMENT)
    return database.select(Query(MOMENT, tuple(row.key for row in ROWS))).rows


def scrub(database):
    for _ in walk_index(database, MOMENT):
        pass
    return [row for block in walk_rows(database, MOMENT) for row in block]


def count_noticed(load, contents, *, may_hide_from_lookups=False):
    noticed = 0
    for content in contents:
        database = load(content)
        try:
            found = look_up_all(database)
            assert set(found) <= set(ROWS)
            assert may_hide_from_lookups or len(found) == len(ROWS)
            assert scrub(database) == ROWS and len(found) == len(ROWS)
        except CorruptStore as error:
            assert "What to do" in str(error)
            noticed += 1
    return noticed


def with_page(content, number, page):
    return content[: number * PAGE] + page + content[(number + 1) * PAGE :]


def test_intact_database_has_its_rows(images, load):
    assert count_noticed(load, images[1:]) == 0


def test_flipped_bit_is_noticed_or_harmless(images, load):
    pick = random.Random(1)

    def flip(position):
        content = bytearray(images[1])
        content[position] ^= 1 << pick.randrange(8)
        return content

    positions = [*range(100), *pick.sample(range(len(images[1])), 100)]  # the header, and any other byte
    assert count_noticed(load, map(flip, positions)) > 150


def test_zeroed_page_is_noticed_or_harmless(images, load):
    pages = range(len(images[1]) // PAGE)
    assert count_noticed(load, (with_page(images[1], number, bytes(PAGE)) for number in pages)) > len(pages) * 0.9


def test_scrub_finds_each_lost_write_that_hides_a_key(images, load):
    old, new = images
    stale = (with_page(new, number, old[number * PAGE : (number + 1) * PAGE]) for number in range(len(old) // PAGE))
    assert count_noticed(load, (each for each in stale if each != new), may_hide_from_lookups=True) >= 5


def test_scrub_finds_each_misplaced_page_that_hides_a_key(images, load):
    new = images[1]
    pages = range(1, len(new) // PAGE)
    moved = (with_page(new, number, new[(number - 1) * PAGE : number * PAGE]) for number in pages)
    assert count_noticed(load, moved, may_hide_from_lookups=True) > len(pages) * 0.8


@pytest.mark.parametrize("kept", [0, 100, PAGE, 20 * PAGE])
def test_truncated_file_is_noticed(images, load, kept):
    assert count_noticed(load, [images[1][:kept]]) == 1


def test_older_copy_is_noticed_at_the_start(images, load):
    with pytest.raises(CorruptStore, match="older or newer than the snapshot"):
        load(images[0]).check(MOMENT)


def test_damage_is_remembered_across_a_restart(images, load, tmp_path):
    load(images[1]).mark_damaged("a lost write")
    with pytest.raises(CorruptStore, match="a lost write"):
        SqliteDatabases(tmp_path).get(1).check(MOMENT)


def test_newer_format_is_no_damage(images, load):
    database = load(images[1])
    with database._transaction() as connection:
        connection.pragma("user_version", 2)
    with pytest.raises(StoreError, match="run the newer version") as raised:
        database.check(MOMENT)
    assert raised.type is StoreError
