"""An effect with job scope needs no memory once it is finished, and still happens only once."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs import sealing
from sidecar.core.kernel import sealed
from sidecar.core.kernel.results import BeginOutcome, RecordShared, Rejected
from tests.core.derived import check_derived
from tests.core.job_world import DAY_MS, WHO
from tests.core.jobs.test_sealed_space import Events, read_content

pytestmark = pytest.mark.gate
LIKE_A_KEY = "o-202401011200-" + "0" * 24


@pytest.fixture(autouse=True)
def seals_all(monkeypatch):
    monkeypatch.setattr(sealing, "RECENT_MAX", 0)
    monkeypatch.setattr(sealed, "FETCHED_MAX", 0)


class Welcomes(Events):
    def welcome(self, customers, job="j"):
        """Run the job once, and return the customers who have got an email."""
        self.start(job)
        sent = [each for each in customers if self.send(each)]
        self.do(c.CompleteRun(**self.holder))
        self.settle_down()
        self.node.restart()
        self.machine = self.node.machine
        return sent

    def send(self, customer):
        begun = self.begin(customer, decorated=True, job_scope=True)
        if isinstance(begun, RecordShared):
            assert begun.result == customer.encode()
            return False
        assert begun.outcome is BeginOutcome.NEW
        about = {"tenant": "t", "key": self.key(customer), "session": self.session}
        self.do(c.CompleteRecord(**about, attempt=1, result=customer.encode()))
        return True

    @property
    def in_memory(self):
        return len(self.machine._records.table)


@pytest.mark.parametrize("is_named", [True, False], ids=["today's keys", "the first release's keys"])
@pytest.mark.parametrize("job", ["j", LIKE_A_KEY, "ü"])
def test_sealed_effect_is_not_repeated(database, job, is_named):
    store = Welcomes(database)
    store.machine._occurrences.identity = store.machine._occurrences.identity.__class__("test" * is_named, 0)
    store.define(job, history_count=1)
    customers = ["ann", LIKE_A_KEY + "-x", "1/2"]

    assert store.welcome(customers, job) == customers and store.in_memory == 0
    assert store.welcome([*customers, "bob"], job) == ["bob"] and store.in_memory == 0
    assert store.welcome([*customers, "bob"], job) == [] and store.in_memory == 0
    check_derived(store.machine)


def test_jobs_with_similar_names_do_not_share_effects(database):
    store = Welcomes(database)
    for job in ("a.b", "a-b"):
        store.define(job)

    assert [store.welcome(["ann"], job) for job in ("a.b", "a-b", "a.b", "a-b")] == [["ann"], ["ann"], [], []]


def test_effect_ends_with_its_retention_unless_it_is_lent(database):
    store = Welcomes(database)
    store.welcome(["ann", "bob"])
    store.wait(29 * DAY_MS)
    store.start()
    assert not store.send("ann")
    store.fail(retryable=False)
    store.wait(2 * DAY_MS)
    store.settle_down()

    assert store.welcome(["ann", "bob"]) == ["bob"]


def test_more_effects_than_fit_in_memory(database):
    store = Welcomes(database, live_records_max=40)
    for batch in range(10):
        customers = [f"c{batch}-{number}" for number in range(20)]
        assert store.welcome(customers) == customers

    store.start()
    answers = [store.begin(f"c{b}-{n}", decorated=True, job_scope=True) for b in range(10) for n in range(20)]
    assert all(isinstance(each, RecordShared | Rejected) for each in answers) and 20 < store.in_memory <= 50


def test_failure_that_stays_in_memory_loses_only_its_steps_to_a_full_step_store(database):
    store = Welcomes(database, step_bytes_max=10_000)
    store.start(payload=b"order")
    store.send("ann")
    store.step("draft", bytes(5_000))
    store.fail(retryable=False)
    failed = store.created
    store.start()
    store.step("draft", bytes(6_000))
    store.catch_up()
    store.do(c.Tick(), after_ms=1_000)

    store.created = failed
    assert store.row.payload == b"order" and not store.machine.steps_of(store.row)
    assert not isinstance(store.retry(), Rejected)


def test_erasure_removes_sealed_effects(database):
    store = Welcomes(database)
    store.define("brief", history_count=1)
    for customers in (["ann@example.com"], ["bob@example.com"], ["ann@example.com"]):
        store.welcome(customers, "brief")
    assert store.in_memory == 0 and store.machine.usage["records"].total == 2

    store.delete(name="brief")
    store.do(c.DeleteJob(tenant="t", name="brief", erases=True, **WHO))
    assert store.machine.is_erasing("t", "brief")
    store.settle_down()

    assert not store.machine.is_erasing("t", "brief") and b"@example.com" not in read_content(database)
