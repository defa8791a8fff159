"""History costs disk instead of memory, gives way by one rule, and leaves the disk when it is erased."""

import zlib

import apsw
import msgspec
import pytest

from sidecar.consensus.sealed.database import SqliteDatabase
from sidecar.core import commands as c
from sidecar.core.jobs import sealing
from sidecar.core.jobs.occurrence_rows import OccurrenceState, row_key
from sidecar.core.kernel.results import BeginOutcome, Reason, Rejected, TriggerRepeated
from tests.core.derived import check_derived
from tests.core.job_specs import SPEC
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO
from tests.core.jobs.test_eviction import Store
from tests.core.sealed_node import SealedNode

HOUR_MS = 3_600_000


class Events(Store):
    """A store on a real database, which handles keyed events with effects."""

    node = None

    def __init__(self, database, level=11, **limits):
        super().__init__(level, **limits)
        self.change("j", history_count=100)
        self.node = SealedNode(self.machine, database)
        self.count = 0

    def do(self, command, by=None, after_ms=5):
        if self.node is None:
            return super().do(command, by, after_ms)
        self.now_ms += after_ms
        return self.node.apply_entry(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), [command])[0][0]

    def read(self, name, *arguments):
        return self.node.read(lambda: getattr(self.machine, name)(*arguments))

    def handle(self, name="j", *, text=b"x", fails=False, effects=1, retention_ms=0):
        self.count += 1
        self.trigger_key = f"trigger/{name}/{self.count:032x}"
        assert not isinstance(self.start(name, payload=text, key=self.trigger_key, retention_ms=retention_ms), Rejected)
        key = row_key(self.row)
        lasting = {"retention_ms": retention_ms} if retention_ms else {"keep_long": True}
        for number in range(effects):
            about = {"tenant": "t", "key": self.key(f"send{number}"), "session": self.session}
            self.do(c.BeginRecord(**about, **lasting, placement=c.Placement(decorated=True)))
            self.do(c.CompleteRecord(**about, attempt=1, result=text))
        self.step("think", text)
        self.fail(retryable=False) if fails else self.do(c.CompleteRun(**self.holder, result=text))
        return key

    def settle_down(self):
        """Let the writer, the leader and the slices finish, and delete what has left."""
        self.node.write()
        while self.node.run_duty() + self.catch_up():
            self.node.write()
        self.node.write()
        self.node.save()

    def kept(self, keys):
        return [key for key in keys if self.read("occurrence", *key)]


@pytest.fixture
def seals_all(monkeypatch):
    monkeypatch.setattr(sealing, "RECENT_MAX", 0)


def read_content(database: SqliteDatabase) -> bytes:
    """Return the bytes of the file, and of its compressed rows."""
    connection = apsw.Connection(str(database.path))
    rows = [msgspec.msgpack.decode(packed) for (packed,) in connection.execute("SELECT packed FROM rows")]
    connection.close()
    database.close()
    return database.path.read_bytes() + b"".join(zlib.decompress(row) for row in rows if isinstance(row, bytes))


def test_memory_has_only_the_latest_occurrences(database, monkeypatch):
    monkeypatch.setattr(sealing, "RECENT_MAX", 5)
    store = Events(database)
    keys = [store.handle(effects=3) for _ in range(30)]
    store.settle_down()
    assert list(store.rows) == keys[-5:] and len(store.machine._records.table) == 5 * 4
    assert store.kept(keys) == keys
    check_derived(store.machine)


def test_retry_of_an_occurrence_that_expires_in_the_same_apply_needs_no_read(database):
    store = Events(database, step_bytes_max=100_000)
    store.change("j", history_age_ms=HOUR_MS)
    store.handle(fails=True)
    store.settle_down()
    store.handle(text=bytes(60_000), fails=True)  # All is sealed now.
    store.settle_down()
    _, _, due_ms, sequence = store.handle(fails=True)
    assert len(store.rows) == 1 and store.machine.sealed.written
    retry = c.RetryOccurrence(tenant="t", job="j", due_ms=due_ms, sequence=sequence, **WHO)
    assert store.do(retry, after_ms=2 * HOUR_MS).reason is Reason.OCCURRENCE_NOT_FOUND


@pytest.mark.usefixtures("seals_all")
def test_one_large_occurrence_is_no_backlog_of_the_writer(database):
    store = Events(database)
    rows = store.machine.sealed
    store.handle(text=bytes(50_000), effects=20)
    assert rows.backlog_bytes == 0 and rows.unwritten_bytes > 1_000_000
    store.handle(text=bytes(50_000), effects=10)
    assert 500_000 < rows.backlog_bytes < 1_000_000
    store.node.write()
    assert rows.backlog_bytes == rows.unwritten_bytes == 0


def test_large_occurrence_is_sealed_at_once_and_retried_whole(database):
    store = Events(database, step_bytes_max=100_000)
    key = store.handle(text=bytes(range(256)) * 200, fails=True)
    assert not store.rows and not store.machine.usage["step_bytes"].total
    store.settle_down()
    store.wait(DAY_MS)
    assert not isinstance(store.retry(), Rejected)
    assert store.rows[key].payload == store.machine.steps_of(store.row)["think"].result == bytes(range(256)) * 200
    assert store.begin("send0").outcome is BeginOutcome.COMPLETED


@pytest.mark.parametrize(
    ("kind", "most"),
    [
        ("occurrences", 6),
        ("job_bytes", 9_000),
        ("step_bytes", 12_000),
        ("live_records", 20),
        ("live_record_bytes", 20_000),
    ],
)
def test_retries_of_sealed_failures_stay_within_the_memory(database, kind, most):
    store = Events(database, **{f"{kind}_max": most})
    failed = [store.handle(text=bytes(1_000), fails=True) for _ in range(30)]
    store.settle_down()
    batches = 0
    while failed:
        answers = [store.do(c.RetryOccurrence(tenant="t", job="j", due_ms=k[2], sequence=k[3], **WHO)) for k in failed]
        assert store.machine.usage[kind].total <= most + 1_000 * kind.endswith("bytes")
        rejected = [key for key, answer in zip(failed, answers, strict=True) if isinstance(answer, Rejected)]
        assert len(rejected) < len(failed) and store.kept(rejected) == rejected
        while runs := store.machine.session_runs(store.session):
            store.do(c.CompleteRun(tenant="t", session=store.session, run=runs[0].run, token=runs[0].token))
        store.settle_down()
        failed = rejected
        batches += 1
    assert batches > 2 and store.machine.job("t", "j").succeeded == 30


@pytest.mark.parametrize("limit", [{"occurrences_max": 2}, {"job_bytes_max": 6_000}, {"step_bytes_max": 3_000}])
def test_small_memory_loses_no_history(database, limit):
    store = Events(database, **limit)
    keys = [store.handle(text=bytes(1_000), fails=number % 2 == 0) for number in range(12)]
    store.settle_down()
    assert store.kept(keys) == keys
    assert all(store.read("steps_of", store.read("occurrence", *key))["think"].result for key in keys[::2])


@pytest.mark.usefixtures("seals_all")
def test_full_disk_takes_the_oldest_successes_and_no_key(database):
    store = Events(database)
    store.define("other")
    failure = store.handle(fails=True)
    first_key = store.trigger_key
    successes = [store.handle(("j", "other")[number % 2]) for number in range(12)]
    usage = store.machine.usage["record_disk_bytes"]
    keys_bytes = usage.total - usage.in_history["t"]

    store.limit(record_disk_bytes_max=usage.total - usage.in_history["t"] // 3)
    store.settle_down()
    kept = store.kept(successes)
    assert 4 < len(kept) < 10 and kept == successes[-len(kept) :] and store.kept([failure])

    store.limit(record_disk_bytes_max=keys_bytes // 2)
    store.settle_down()
    assert not store.kept([failure, *successes])
    assert store.machine.usage["records"].total == 2 * 13
    assert isinstance(store.start(payload=b"x", key=first_key), TriggerRepeated)
    assert isinstance(store.start(payload=b"x", key="trigger/j/" + "f" * 32), Rejected)


@pytest.mark.usefixtures("seals_all")
def test_full_disk_spares_the_smaller_tenant(database):
    store = Events(database)
    store.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="u", name="j", spec=SPEC),), actor="ann"))
    store.do(c.TriggerJob(tenant="u", name="j", **WHO))
    store.delete("u")
    keys = [store.handle() for _ in range(10)]
    store.limit(record_disk_bytes_max=store.machine.usage["record_disk_bytes"].total * 3 // 4)
    store.settle_down()
    assert store.read("occurrences", "u", "j", None, 5) and 0 < len(store.kept(keys)) < 10


@pytest.mark.usefixtures("seals_all")
def test_deleted_jobs_cannot_fill_the_memory(database):
    store = Events(database, jobs_max=3)
    keys = []
    for number in range(10):
        store.define(f"ticket{number}")
        keys.append(store.handle(f"ticket{number}"))
        store.delete(name=f"ticket{number}")
        store.settle_down()
    assert store.kept(keys) == keys[-4:] and len(store.machine.sealed_histories) == 4
    assert isinstance(store.start("ticket0", payload=b"x", key=f"trigger/ticket0/{1:032x}"), TriggerRepeated)


@pytest.mark.usefixtures("seals_all")
@pytest.mark.parametrize("has_left_history", [False, True])
def test_erasure_leaves_no_byte_in_the_database(database, has_left_history):
    store = Events(database)
    store.define("secret-job", history_age_ms=HOUR_MS)
    for number in range(30):
        store.handle("secret-job", text=b"ann@example.com" * 50, fails=number % 3 == 0)
    other = store.handle(text=b"bob@example.com")
    store.wait(2 * HOUR_MS * has_left_history)
    store.settle_down()
    store.delete(name="secret-job")
    store.do(c.DeleteJob(tenant="t", name="secret-job", erases=True, **WHO))
    store.do(c.Tick(), after_ms=1_000)
    assert store.machine.is_erasing("t", "secret-job")

    store.settle_down()

    assert not store.machine.is_erasing("t", "secret-job") and store.kept([other])
    assert store.machine.usage["records"].total == 2
    content = read_content(database)
    assert b"bob@example.com" in content and b"ann@example.com" not in content and b"secret-job" not in content


@pytest.mark.gate
def test_upgrade_seals_in_slices_and_evicts_nothing(database, monkeypatch):
    monkeypatch.setattr(sealing, "RECENT_MAX", 3)
    store = Events(database, level=10)
    store.define("brief", history_count=1)
    keys = [store.handle() for _ in range(40)]
    for _ in range(40):
        store.handle("brief")
    records = dict(store.machine._records.table)
    store.upgrade(11)
    assert len(store.rows) >= 41 - sealing.GROUPS_PER_SLICE
    assert len(store.machine._records.table) >= len(records) - 2 * (
        sealing.RECORDS_PER_SLICE + sealing.GROUPS_PER_SLICE
    )
    check_derived(store.machine)

    store.settle_down()

    assert (len(store.rows), len(store.machine._records.table)) == (3, 6) and store.kept(keys) == keys
    for key, record in records.items():
        assert msgspec.structs.replace(store.read("record", *key), kept=False) == record


@pytest.mark.slow
def test_file_stops_growing_once_the_store_has_turned_over(database, monkeypatch):
    """Keys, effects and the history last three days, and the run lasts twelve."""
    monkeypatch.setattr(sealing, "RECENT_MAX", 20)
    store = Events(database)
    store.change("j", history_age_ms=3 * DAY_MS)
    sizes = []
    for _ in range(4 * 3):
        for _ in range(8):
            for number in range(10):
                store.handle(text=b"event " * 50, fails=not number, effects=3, retention_ms=3 * DAY_MS)
            store.wait(3 * HOUR_MS)
            store.settle_down()
        sizes.append((database.path.stat().st_size, len(store.machine._records.table), len(store.rows)))
    failures = store.machine.count_undone_triggers(store.machine.job("t", "j"), OccurrenceState.FAILED)
    assert 22 <= failures <= 24
    assert sizes[-1][1:] == sizes[3][1:]
    assert sizes[-1][0] <= sizes[5][0] * 1.05


@pytest.mark.gate
@pytest.mark.parametrize("limit", ["record_disk_bytes_max", "record_bytes_max", "quota"])
def test_begun_keys_keep_large_results_in_a_full_store(database, limit):
    store = Events(database, **({} if limit == "quota" else {limit: 1_000_000}))
    if limit == "quota":
        store.do(c.SetQuotas(tenant="t", most=(("record_bytes", 1_000_000),), **WHO))
    keys = [{"tenant": "t", "key": f"key-{number}", "session": store.session} for number in range(5)]
    assert all(store.do(c.BeginRecord(**each)).outcome is BeginOutcome.NEW for each in keys)

    ends = [store.do(c.CompleteRecord(**each, attempt=1, result=bytes(600_000))) for each in keys]

    kept = 2 if limit == "quota" else 5
    assert [isinstance(each, Rejected) for each in ends] == [False] * kept + [True] * (5 - kept)
    store.settle_down()
    assert all(store.do(c.BeginRecord(**each)).result == bytes(600_000) for each in keys[:kept])
    assert isinstance(store.do(c.BeginRecord(**keys[0] | {"key": "new"})), Rejected)
