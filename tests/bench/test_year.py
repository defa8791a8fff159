"""The customers of ``python -m bench year``, with load and limits scaled down."""

import pytest

from bench.year.command import simulate
from sidecar.core.coordination.steps import Steps
from sidecar.core.extensions.access import audit
from sidecar.core.jobs import repeats
from sidecar.services import cluster

pytestmark = pytest.mark.slow
SCALE = 200


@pytest.fixture(autouse=True)
def _scale_fixed_limits(monkeypatch):
    for name in ("PEOPLE_PARTITION_MAX", "DEFINITIONS_PARTITION_MAX"):
        monkeypatch.setattr(audit, name, getattr(audit, name) // SCALE)
    monkeypatch.setattr(repeats, "BUCKETS", repeats.BUCKETS // SCALE)


async def test_crons_level_off_without_warnings():
    runs, checker = await simulate("crons", days=50)
    assert runs > 50 * 35 and not checker.faults and not checker.warned_days


@pytest.mark.parametrize(
    ("name", "days"), [pytest.param("support", 45, marks=pytest.mark.gate), ("support", 365), ("support-history", 45)]
)
async def test_support_keeps_every_key(name, days):
    _, checker = await simulate(name, days, SCALE)
    assert not checker.faults and not checker.warned_days
    assert checker.keys_checked == days * 12 and 0 < checker.quarter_day < 30


async def test_support_loses_keys_at_level_6():
    _, checker = await simulate("support", scale=SCALE, level=6)
    assert set(checker.faults) == {"a key was forgotten early", "the end of a ticket is unknown or wrong"}
    assert checker.warned_days[0] == checker.quarter_day


async def test_digests_are_warned():
    _, checker = await simulate("digests", scale=SCALE)
    assert not checker.faults and checker.keys_shortened and checker.warned_days[0] == 29


async def test_checks_find_a_leak_and_wrong_warnings(monkeypatch):
    monkeypatch.setattr(Steps, "forget", lambda *_: None)
    monkeypatch.setattr(cluster, "warn_of_shortened_keys", lambda *_: ["full"])
    _, checker = await simulate("support", scale=SCALE, level=6)
    for fault in ("(StoredStep) grows", "false warning: full", "retention of new keys", "keys of the last day"):
        assert any(fault in each for each in checker.faults), fault
