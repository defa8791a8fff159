"""``python -m bench capacity``, with load and limits scaled down."""

import pytest

from bench.capacity import command
from bench.capacity.customers import CUSTOMERS
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature

pytestmark = pytest.mark.slow
SCALE = 1_000


async def test_customers_keep_every_key_for_90_days(tmp_path):
    customers = await command.simulate(90, SCALE, tmp_path / "state")
    days = 90 * CUSTOMERS // SCALE
    assert (customers.effects, customers.keys_checked) == (10 * days, 3 * days)


async def test_checks_find_the_short_keys_of_level_9(tmp_path, monkeypatch):
    monkeypatch.setattr(Context, "has", lambda _, feature: feature < Feature.LASTING_KEYS)
    with pytest.raises(AssertionError, match=r"was forgotten|expires early"):
        await command.simulate(10, SCALE, tmp_path / "state")


@pytest.mark.process
def test_sidecars_are_measured(capsys):
    assert command.main(["--days", "1", "--scale", str(SCALE)]) == 0
    assert "needs the leader's snapshot" in capsys.readouterr().out
