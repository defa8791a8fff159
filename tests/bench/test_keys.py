"""``python -m bench keys``, with a few keys."""

import json

import pytest

from bench.keys import command, stores
from bench.keys.population import key_of, result_of
from bench.schedulers import NotMeasured

pytestmark = pytest.mark.process
KEYS = 12_000  # more than one block


def test_every_phase_is_measured(tmp_path):
    size = ["--keys", str(KEYS), "--rounds", "1", "--round-ms", "2000", "--memory-mb", "0"]
    assert command.main([*size, "--products", "tenure,redis", "--work", str(tmp_path), "--report", str(tmp_path)]) == 0
    (report,) = tmp_path.glob("*/results.json")
    measured = {(each["case"], each["product"]): each["rounds"] for each in json.loads(report.read_text())["figures"]}
    for case in ("restart", "backup", "catch-up"):
        assert measured[case, "Tenure, follower"]["own_mb"][0] > 10
    assert {("restart", "Redis"), ("a new key", "Tenure, stream, empty"), ("a new key", "Redis")} <= set(measured)
    assert {("a lock", "Tenure, stream"), ("a run without keys", "Tenure, stream")} <= set(measured)
    logs = "".join(log.read_text() for log in tmp_path.glob("tenure-*/logs/n?.log"))
    assert "replaced by the leader's snapshot" in logs


async def test_loaded_keys_are_reused_and_a_missing_one_is_noticed(tmp_path, monkeypatch):
    store = stores.TenureStore(tmp_path, KEYS, voters=1, memory_mb=0)
    assert await store.load() and not await store.load()
    async with store.running():
        keys = [key_of(0), key_of(KEYS - 1)]
        assert await store.read_results("n1", keys) == [result_of(key) for key in keys]
        monkeypatch.setattr(stores, "draw_sample", lambda count: [key_of(count)])
        with pytest.raises(NotMeasured, match="has lost the key"):
            await store.check_sample()
