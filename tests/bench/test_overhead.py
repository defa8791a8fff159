"""The benchmark of the client's overhead, as far as it needs no framework."""

import sys
from pathlib import Path

import pytest

from bench import overhead

pytestmark = pytest.mark.process


def test_plain_step_is_counted_beside_idle_tasks():
    (calls,) = overhead.measure(Path(sys.executable), [overhead.ROOT], ["plain 0", "plain 10000"], "calls", rounds=1)
    assert all(1_000 < each < 10_000 for each in calls.values()) and len(calls) == 2


def test_missing_environment_names_its_remedy(tmp_path, capsys):
    with pytest.raises(SystemExit):
        overhead.main(["--peers", str(tmp_path)])
    assert "make bench-overhead" in capsys.readouterr().err
