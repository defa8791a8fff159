"""``python -m chaos check``: what it prints, what it refuses, and its exit status."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from chaos.__main__ import main
from chaos.history import Event, History, Process, Sample, save
from tests.chaos.histories import history

CLEAN = history("a acquire lease/x 0..10 token=1")
BROKEN = history(
    "a acquire lease/x 0..10 token=1 \n b acquire lease/x 20..30 token=1",
    events=[
        Event(revision=1, at_us=5_000, kind="lease granted", subject="lease/x", session="s1", token=1),
        Event(revision=2, at_us=6_000, kind="lease granted", subject="lease/y", session="s2", token=2),
        Event(revision=3, at_us=15_000, kind="session expired", subject="s1", session="s1", why="ttl"),
        Event(revision=4, at_us=16_000, kind="session expired", subject="s2", session="s2", why="ttl"),
    ],
)
LEFT_OVER = history(
    leftover_ms_max=1,
    processes=[Process(name="a", kind="agent", from_us=0, until_us=1)],
    samples=[Sample(node="n1", at_us=9_999, up=True, sessions=3)],
)


def check(capsys: pytest.CaptureFixture[str], *files: Path) -> tuple[int, str, str]:
    status = main(["check", *map(str, files)])
    return status, *capsys.readouterr()


@pytest.mark.parametrize(("saved", "status"), [(CLEAN, 0), (BROKEN, 1), (LEFT_OVER, 3)])
def test_exit_status_distinguishes_safety_from_liveness(
    saved: History, status: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save(saved, tmp_path / "h.jsonl.gz")
    assert check(capsys, tmp_path / "h.jsonl.gz")[0] == status


def test_output_lists_counts_before_findings(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save(BROKEN, tmp_path / "h.jsonl")
    _, shown, _ = check(capsys, tmp_path / "h.jsonl")
    lines = shown.splitlines()
    assert lines[0] == "h.jsonl: twice 1, never 0, partially -"  # no work in several parts was tried
    assert lines[1].startswith("  100 % of requests answered")
    assert "2 operations" in lines[2]
    assert "a and b were both given lease/x with token 1" in lines[3]
    assert lines[4].strip() == "0.000 s to 0.010 s  a at n1: acquire lease/x: done (token 1)"
    assert [line.strip() for line in lines[6:]] == [  # of others nothing is told
        "0.005 s  the cluster: lease granted: lease/x (token 1, session s1)",
        "0.015 s  the cluster: session expired: s1 (ttl)",
    ]


def test_invalid_history_file_is_reported_and_others_are_checked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save(CLEAN, tmp_path / "good")
    (tmp_path / "other").write_bytes(msgspec.json.encode(CLEAN.header).replace(b'"version":1', b'"version":9'))
    (tmp_path / "text").write_text("hello\n")
    status, shown, problems = check(capsys, *(tmp_path / name for name in ("missing", "other", "text", "good")))
    assert status == 2
    assert shown.startswith("good: twice 0")
    missing, other, text = problems.splitlines()
    assert "missing cannot be read" in missing
    assert "the release that wrote it" in other
    assert "does not start with a history header" in text
