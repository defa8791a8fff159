"""The customers of ``python -m bench year``, with load and limits scaled down."""

import pytest

from bench.year import checks
from bench.year.command import simulate
from bench.year.customers import Support, Tasks
from sidecar.consensus.sealed.database import SqliteDatabase
from sidecar.core.jobs.steps import Steps
from sidecar.core.jobs.turns import Starts, Turns
from sidecar.core.kernel.context import Context
from sidecar.services import cluster
from sidecar.services.calls.rejection import ApiError
from tests.docs.page import block

pytestmark = pytest.mark.slow
SCALE = 200


async def test_crons_level_off_without_warnings():
    runs, checker = await simulate("crons", days=50)
    assert runs > 50 * 35 and not checker.faults


@pytest.mark.parametrize(
    ("name", "days"), [pytest.param("support", 45, marks=pytest.mark.gate), ("support", 365), ("support-history", 45)]
)
async def test_support_keeps_every_key(name, days):
    _, checker = await simulate(name, days, SCALE)
    assert not checker.faults
    assert checker.keys_checked == days * 12


@pytest.fixture
def rules_of_level_6(monkeypatch):
    """Make the core forget keys early, as it did at that level."""
    monkeypatch.setattr(Context, "has", lambda _, feature: feature <= 6)
    monkeypatch.setattr(Support, "SETTINGS", {"records_max": 1_000_000, "record_bytes_max": 256 << 20})


@pytest.mark.usefixtures("rules_of_level_6")
async def test_checks_find_lost_keys():
    _, checker = await simulate("support", scale=SCALE)
    assert {"a key was forgotten early", "the end of a ticket is unknown or wrong"} <= set(checker.faults)


async def test_digests_level_off_without_warnings():
    _, checker = await simulate("digests", scale=SCALE)
    assert not checker.faults


async def test_tasks_see_no_rejection_and_keep_every_result():
    runs, checker = await simulate("tasks", scale=SCALE)
    assert runs > 2 * 90 * 54 and not checker.faults
    assert checker.results_checked > 50 * 50


async def test_checks_find_turns_that_are_never_merged(monkeypatch):
    def append(turns, budget, queued, start):
        turns.table[budget] = (*turns.table.get(budget, ()), Starts(queued, start, 1))

    monkeypatch.setattr(Turns, "record_start", append)
    _, checker = await simulate("tasks", 45, SCALE)
    assert "a budget's turns grow faster than the logarithm of its starts" in checker.faults


def test_tasks_have_the_settings_of_their_guide():
    lines = block("operate/scale.md", "TENURE_LIMITS_").split()
    assert sorted(lines) == sorted(f"TENURE_LIMITS_{name.upper()}={value}" for name, value in Tasks.SETTINGS.items())


@pytest.mark.parametrize("forgotten", [{"SETTINGS": {}}, {"REMINDER_DAYS": 90}])
async def test_tasks_are_rejected_without_the_advice_of_their_guide(monkeypatch, forgotten):
    for name, value in forgotten.items():
        monkeypatch.setattr(Tasks, name, value)
    with pytest.raises((AssertionError, ApiError), match=r"rejected|no room"):
        await simulate("tasks", scale=SCALE)


async def test_checks_find_lost_results(monkeypatch):
    monkeypatch.setattr(checks, "MONTH_MS", checks.MONTH_MS + 3 * checks.DAY_MS)
    _, checker = await simulate("tasks", days=45, scale=SCALE)
    assert "a result was lost early" in checker.faults


async def test_checks_find_a_database_that_keeps_growing(monkeypatch):
    monkeypatch.setattr(SqliteDatabase, "purge", lambda *_: False)
    _, checker = await simulate("support", scale=SCALE)
    assert any("of the database grows" in each for each in checker.faults)


@pytest.mark.usefixtures("rules_of_level_6")
async def test_checks_find_a_leak_and_wrong_warnings(monkeypatch):
    monkeypatch.setattr(Steps, "forget", lambda *_: None)
    monkeypatch.setattr(cluster, "warn_of_tokens", lambda *_: ["full"])
    _, checker = await simulate("support", scale=SCALE)
    for fault in ("(StoredStep) grows", "false warning: full"):
        assert any(fault in each for each in checker.faults), fault
