"""The resources that a node needs for its limits, compared with those available."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from sidecar.cli.app import run
from sidecar.config.settings import Settings
from sidecar.consensus.snapshots import SIZE_BYTES_MAX
from sidecar.core.coordination.record_rows import RECORD_OVERHEAD_BYTES, disk_size_of
from sidecar.core.coordination.record_space import limit_for_keys
from sidecar.duties.vitals import cgroup_bounds
from sidecar.server import sizing
from sidecar.server.sizing import MB, WEIGHTS, Footprint, disk_needed, list_limits, snapshot_bytes
from tests.support.sidecars import ROOT

LIMITS = Settings().limits


def test_full_default_limits_fit_a_snapshot() -> None:
    assert snapshot_bytes(LIMITS) < SIZE_BYTES_MAX


def test_manual_states_the_limits_of_each_memory() -> None:
    manual = (ROOT / "docs/operate/runbook-sidecars.md").read_text()
    footprint = Footprint(LIMITS.events_max, has_peers=True)
    ceilings = list_limits(LIMITS)
    columns = [footprint.divide(footprint.usable(each), WEIGHTS, ceilings) for each in (512 * MB, 1 << 30, 4 << 30)]

    def format_amount(kind: str, amount: int) -> str:
        digits = len(str(amount)) - 2
        amount -= amount % 10**digits
        return f"{amount / MB:g} MB" if kind.endswith("bytes") else f"{amount:,}"

    for kind in WEIGHTS.keys() - {"requests"}:
        cells = (rf"[^|]*\b{format_amount(kind, column[kind])}[^|]*" for column in columns)
        assert re.search(r"\|".join(cells), manual), [format_amount(kind, column[kind]) for column in columns]
    assert f"{-(-(footprint.fixed + footprint.size_of(ceilings)) // 10**9):.0f} GB, all default" in manual


def count_keys(disk_bytes: int) -> float:
    key_bytes = disk_size_of(36, RECORD_OVERHEAD_BYTES + 36 + 32 + 100)
    return limit_for_keys(sizing.record_capacity(disk_bytes)) * 15 / 16 / key_bytes


def test_manual_states_how_many_keys_a_disk_holds():
    manual = (ROOT / "docs/operate/runbook-sidecars.md").read_text()
    assert "5 GiB hold 2 million, and 55 GB hold 30 million" in manual
    for disk_bytes, keys in ((5 << 30, 2e6), (55 * 10**9, 30e6)):
        assert keys < count_keys(disk_bytes) < 1.2 * keys
    assert disk_needed(LIMITS) <= sizing.LOG_AND_SNAPSHOTS_BYTES_MAX


def test_small_disk_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def describe(total_bytes: int) -> str:
        monkeypatch.setattr(sizing, "disk_space", lambda _: SimpleNamespace(total_bytes=total_bytes))
        return sizing.describe_small_disk(LIMITS, tmp_path / "new")

    assert not describe(disk_needed(LIMITS)) and not describe(0)  # 0 means unknown
    assert "MB of disk, and this node has 1,073 MB" in describe(1 << 30)


@pytest.mark.parametrize(
    ("groups", "files", "bounds"),
    [
        ("0::/\n", {"memory.max": "536870912\n"}, [536870912]),
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": "7\n", "memory.max": "9\n"}, [7, 9]),
        ("0::/a\n", {"a/memory.max": "max\n", "a/memory.high": "6\n", "memory.high": "max\n"}, [6]),
        ("0::/outside\n", {"memory.max": "5\n"}, [5]),
        ("4:memory:/a\n3:cpu:/\n0::/\n", {"memory/a/memory.limit_in_bytes": "3\n"}, [3]),
        ("0::/\n", {}, []),
    ],
)
def test_cgroup_memory_limits_are_read(tmp_path: Path, groups: str, files: dict[str, str], bounds: list[int]) -> None:
    of_process = tmp_path / "cgroup"
    root = tmp_path / "fs"
    of_process.write_text(groups)
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    assert list(cgroup_bounds(of_process, root)) == bounds


def test_config_check_warns_about_insufficient_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TENURE_INSECURE", "true")
    monkeypatch.setattr(sizing, "disk_space", lambda _: SimpleNamespace(total_bytes=1 << 40))
    folders = ["--data-dir", str(tmp_path / "new"), "--agent-socket", str(tmp_path / "agent.sock")]
    arguments = ["config", "check", "--node-id", "n1", "--cluster-id", "c", "--peers", "n1=127.0.0.1:7070", *folders]
    assert run([*arguments, "--limits-job-bytes-max", str(1 << 40)]) == 0
    said = capsys.readouterr().out
    assert "WARNING: a state that fills all limits needs 3," in said and "of disk" in said
    assert said.endswith("no errors found\n")
