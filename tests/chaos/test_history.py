"""Histories: what is written can be read again, also after its writer was killed; what it comes to can be counted."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import msgspec
import pytest

from chaos.history import Belief, Header, HistoryError, Operation, Process, Writer, join, load, read_lines, save
from chaos.verdict import Finding, Verdict

HEADER = Header(scenario="quiet", started_wall_ms=0, started_us=0, nodes=("n1",))
ASKED = Operation(client="a.1", number=1, action="acquire", subject="lease/x", node="n1", intended_us=5, start_us=5)


def written(path: Path) -> Path:
    writer = Writer(path)
    for line in (
        HEADER,
        ASKED,
        msgspec.structs.replace(ASKED, end_us=9, outcome="done", token=1),
        msgspec.structs.replace(ASKED, number=2, start_us=10),
        Belief(client="a.1", subject="lease/x", token=1, from_us=9, until_us=900),
        Process(name="a", kind="agent", from_us=1, until_us=100, how="killed"),
    ):
        writer.write(line)
    writer.close()
    return path


def test_history_keeps_latest_record_and_ignores_truncated_last_line(tmp_path: Path) -> None:
    path = written(tmp_path / "history.jsonl")
    path.write_bytes(path.read_bytes() + b'{"type":"sam')
    history = join(read_lines(path))
    assert [(each.outcome, each.end_us, each.token) for each in history.operations] == [
        ("done", 9, 1),
        ("unknown", None, 0),
    ]
    assert history.beliefs[0].until_us == 100, "nobody believes anything after his end"
    save(history, tmp_path / "again.jsonl.gz")
    assert load(tmp_path / "again.jsonl.gz") == history


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (b"", "header"),
        (msgspec.json.encode(HEADER).replace(b'"version":1', b'"version":7') + b"\n", "the release that wrote it"),
        (msgspec.json.encode(HEADER) + b"\nnonsense\n" + msgspec.json.encode(ASKED) + b"\n", "line 2"),
        (msgspec.json.encode(HEADER) + b"\n" + msgspec.json.encode(ASKED) + b"\n", "is truncated"),
    ],
)
def test_invalid_history_file_is_rejected_with_reason(tmp_path: Path, content: bytes, told: str) -> None:
    (tmp_path / "bad").write_bytes(content)
    with pytest.raises(HistoryError, match=told):
        load(tmp_path / "bad")


def test_a_verdict_with_a_finding_is_not_clean() -> None:
    finding = Finding(kind="two-holders", count="twice", subject="lease/x", at_us=9, text="two at once")
    verdict = Verdict(findings=(finding,))
    assert (verdict.count("twice"), verdict.count("never"), verdict.clean) == (1, 0, False)
    assert Verdict().clean


def test_line_still_being_written_is_not_treated_as_corruption(monkeypatch, tmp_path):
    line = b'{"type": "belief", "client": "a", "from_us": 1, "until_us": 2, "subject": "lease/x", "token": 8}\n'
    monkeypatch.setattr("chaos.history._open", lambda _: nullcontext([line, line[:30], line[30:]]))
    assert [each.token for each in read_lines(tmp_path)] == [8]
