"""Where a finished record is kept changes no answer, and a full store loses nothing. That needs level 11."""

import random
from contextlib import closing
from itertools import pairwise

import pytest

from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.consensus.sealed.scrub import walk_index
from sidecar.core import commands as c
from sidecar.core.coordination import records
from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.kernel import sealed
from sidecar.core.kernel.levels import RELEASES
from sidecar.core.kernel.results import BeginOutcome, Reason
from sidecar.core.machine import Machine
from sidecar.core.moments import find_moment
from sidecar.sealed_rows import Found
from tests.core.coordination.test_lasting_keys import Keys
from tests.core.derived import restored
from tests.core.job_world import DAY_MS, WHO

KEYS = [f"{start}{number}" for start in ("a", "b/", "é") for number in range(4)]


class Replica:
    """A machine that gets its rows as on a node: from a real database, if it has one."""

    def __init__(self, level, database=None):
        self.machine = Machine()
        self.database = database
        self.apply(0, c.SetLevel(level=level, release=RELEASES[level], actor="ann"))
        opened = self.apply(0, c.OpenSession(tenant="t", suffix="x", ttl_ms=3_600_000))
        self.session = opened.session
        self.saved = restored(self.machine)
        self.since_saved = []

    def apply(self, now_ms, command):
        rows = self.machine.sealed
        while not self.machine.want_rows([command]):
            query = rows.take_query()
            rows.supply(query, self.database.select(query))
        result, _ = self.machine.apply(c.Stamp(now_ms, now_ms), c.Request(command=command))
        rows.trim()
        return result

    def write(self, count):
        if rows := self.machine.sealed.list_unwritten(count, 1 << 20):
            self.database.append(rows)
            self.machine.sealed.note_written(rows[-1].serial)

    def save(self):
        self.saved, self.since_saved = restored(self.machine), []
        moment = find_moment(self.saved.collect_state())
        while self.database.purge(moment):
            pass
        list(walk_index(self.database, moment))

    def restart(self):
        self.machine = restored(self.saved)
        while self.database.discard_after(self.machine.sealed.written):
            pass
        for now_ms, command in self.since_saved:
            self.apply(now_ms, command)

    def read(self, plan):
        return plan.finish(self.database.select(plan.query) if plan.query else Found([]))

    def list_keys(self, prefix, size, state):
        found, after = [], ""
        while True:
            page = self.read(self.machine.plan_page("t", prefix, after, size, state))
            found += page.records
            if len(page.records) < size and not page.scanned_to:
                return found
            after = page.records[-1].key if len(page.records) == size else page.scanned_to


def pick_command(pick, session):
    about = {"tenant": "t", "key": pick.choice(KEYS)}
    attempt = {"attempt": pick.choice((1, 1, 1, 2))}
    begin = c.BeginRecord(**about, session=session, retention_ms=pick.choice((1_000, 5_000, 200_000)))
    complete = c.CompleteRecord(**about, **attempt, session=session, result=pick.randbytes(pick.choice((0, 8))))
    fail = c.FailRecord(**about, **attempt, session=session, retryable=pick.random() < 0.3, error="no")
    resolve = c.ResolveRecord(**about, **attempt, resolution=pick.choice(list(c.Resolution)), **WHO)
    return pick.choice((begin, begin, begin, complete, complete, fail, resolve, c.Tick()))


def without_revision(result):
    """Sealed keys expire without an event, so the revisions differ from those of level 10."""
    return {name: getattr(result, name) for name in result.__struct_fields__ if name != "revision"}


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_place_of_a_row_changes_no_answer(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(sealed, "FETCHED_MAX", 2)
    pick = random.Random(seed)
    with closing(SqliteDatabases(tmp_path)) as databases:
        database = databases.create()
        database.complete(0)
        on_disk, in_memory, old = replicas = Replica(11, database), Replica(11), Replica(10)
        now_ms = repeats = 0
        for _ in range(500):
            now_ms += pick.choice((0, 1, 300))
            command = pick_command(pick, old.session)
            first, second, third = (each.apply(now_ms, command) for each in replicas)
            on_disk.since_saved.append((now_ms, command))
            assert first == second and without_revision(first) == without_revision(third), command
            repeats += getattr(first, "outcome", None) is BeginOutcome.COMPLETED
            listing = (pick.choice(("", "b/", "é")), pick.choice((1, 3, 20)), pick.choice((None, *RecordState)))
            assert on_disk.list_keys(*listing) == in_memory.list_keys(*listing) == old.list_keys(*listing)
            key = pick.choice(KEYS)
            assert on_disk.read(on_disk.machine.plan_lookup("t", key)) == old.machine.record("t", key)
            if pick.random() < 0.3:
                pick.choice((lambda: on_disk.write(pick.randint(1, 5)),) * 4 + (on_disk.save, on_disk.restart))()
        assert on_disk.machine.digest() == in_memory.machine.digest()
        assert repeats > 20 and on_disk.machine.sealed.written > 20


def test_long_fingerprint_returns_whole_from_disk(tmp_path):
    with closing(SqliteDatabases(tmp_path)) as databases:
        database = databases.create()
        database.complete(0)
        node = Replica(11, database)
        about = {"tenant": "t", "key": "k", "session": node.session}
        node.apply(0, c.BeginRecord(**about, fingerprint=bytes(256)))
        node.apply(0, c.CompleteRecord(**about, attempt=1))
        node.write(1)
        node.save()
        node.restart()
        assert node.machine.sealed.written == 1
        assert node.apply(0, c.BeginRecord(**about, fingerprint=bytes(256))).outcome is BeginOutcome.COMPLETED
        assert node.apply(0, c.BeginRecord(**about, fingerprint=bytes(255) + b"x")).reason is Reason.RECORD_MISMATCH


def test_key_that_was_not_fetched_stops_the_apply():
    world = Keys(11)
    world.store("charge")
    world.machine.sealed.note_written(1)
    world.machine = restored(world.machine)
    with pytest.raises(sealed.NotFetched):
        world.machine.apply(c.Stamp(world.now_ms, 0), c.Request(command=c.BeginRecord(**world.owner, key="charge")))


def test_row_can_be_read_until_the_response_although_it_is_written_meanwhile():
    world = Keys(11)
    world.store("charge", 8)
    assert world.begin_key("charge").outcome is BeginOutcome.COMPLETED
    world.machine.sealed.note_written(1)
    assert world.machine.record("t", "charge").state is RecordState.COMPLETED


def test_unnormalized_key_stays_in_memory():
    world = Keys(11)
    for key in ("caf\u00e9", "cafe\u0301", "\u212b", "\ud55c", "\u1112\u1161\u11ab", "\U0001f600"):
        world.store(key)
    live = [each.key for each in world.machine._records.page("t", "", "", 10, None)]
    assert live == ["cafe\u0301", "\u1112\u1161\u11ab", "\u212b"]


def test_migration_runs_in_slices_and_changes_no_record(monkeypatch):
    monkeypatch.setattr(records, "SEALED_PER_SLICE", 2)
    world = Keys(10)
    for number, key in enumerate(KEYS[:7]):
        world.store(key, number, retention_ms=DAY_MS + number)
    world.begin_key("running")
    before = world.machine._records.page("t", "", "", 100, None)
    assert not world.machine.sealed.serial
    world.upgrade(11)
    counts = []
    for _ in range(5):
        world.wait(records.SEALING_SLICE_MS)
        counts.append(world.machine.counts()["sealed_rows"])
        assert [world.machine.record("t", each.key) for each in before] == before
    assert counts[-1] == 7 and max(later - earlier for earlier, later in pairwise(counts)) == 2
    assert [each.key for each in world.machine._records.page("t", "", "", 100, None)] == ["running"]


@pytest.mark.parametrize("limit", ["record_bytes_max", "record_disk_bytes_max"])
def test_full_store_rejects_new_keys_and_keeps_every_result(limit):
    world = Keys(11)
    world.do(c.SetLimits(limits=c.Limits(**{limit: 128_000})))
    stored = [key for key in KEYS if world.store(key, 20_000) is None]
    world.wait(2 * DAY_MS)
    assert 3 < len(stored) < 7 and world.store("late", 40_000).reason is Reason.RECORDS_FULL
    assert [len(world.begin_key(key).result) for key in stored] == [20_000] * len(stored)
    world.wait(30 * DAY_MS)
    assert world.store("later", 20_000) is None


def test_result_that_goes_to_the_disk_needs_no_memory():
    world = Keys(11)
    world.do(c.SetLimits(limits=c.Limits(live_record_bytes_max=10_000)))
    assert world.store("report", 50_000) is None
    assert len(world.begin_key("report").result) == 50_000


def test_quota_counts_sealed_keys():
    world = Keys(11)
    world.do(c.SetQuotas(tenant="t", most=(("records", 2),), **WHO))
    assert [world.store(key) is None for key in KEYS[:3]] == [True, True, False]
    assert world.store("theirs", tenant="other") is None


def test_one_request_removes_a_bounded_number_of_expired_records(monkeypatch):
    monkeypatch.setattr(records, "FORGOTTEN_PER_TICK_MAX", 3)
    monkeypatch.setattr(records, "FORGOTTEN_PER_REQUEST_MAX", 0)
    machine = Replica(11)
    for key in KEYS:
        about = {"tenant": "t", "key": key, "session": machine.session}
        machine.apply(0, c.BeginRecord(**about, retention_ms=1_000))
        machine.apply(0, c.FailRecord(**about, attempt=1, retryable=True))
    machine.apply(0, c.SetLimits(limits=c.Limits(record_bytes_max=1)))
    refusal = machine.apply(2_000, c.BeginRecord(tenant="t", key="new", session=machine.session))
    assert refusal.reason is Reason.RECORDS_FULL and machine.machine.counts()["records"] >= len(KEYS) - 4
