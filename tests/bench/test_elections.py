"""The elections benchmark: what it reads from the file of terms, and small trials on three real voters."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bench.elections import command, trials
from bench.elections.terms import Terms

NEEDS_ETCD = pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")


def read_terms(folder: Path, *lines: str) -> Terms:
    terms = Terms(folder / "terms")
    terms.path.write_text("".join(f"{line}\n" for line in lines))
    terms.read()
    return terms


def test_overlap_and_unled_name_are_faults(tmp_path) -> None:
    terms = read_terms(tmp_path, "started a connector:0 1", "started b connector:0 2", "ended a connector:0 3")
    assert terms.find_faults(2) == [
        "1 led by two replicas at once, such as connector:0 by a and b",
        "1 never led, such as connector:1",
    ]


def test_gaps_start_at_an_end_or_a_kill(tmp_path) -> None:
    terms = read_terms(
        tmp_path,
        *("started a connector:0 1", "ended a connector:0 2", "started b connector:0 5"),
        *("killed b - 6", "started b connector:0 6", "started c connector:0 10"),
    )
    assert terms.gaps_s == [3, 4]
    assert +terms.shares == {"c": 1}
    assert terms.find_faults(1) == []


def test_later_move_does_not_lengthen_a_failover(tmp_path) -> None:
    terms = read_terms(
        tmp_path,
        *("started a connector:0 1", "started b connector:1 1", "killed a - 2", "started b connector:0 3"),
        *("ended b connector:0 4", "started c connector:0 5", "ended b connector:1 6", "started c connector:1 7"),
    )
    assert terms.find_led_s(terms.orphans["a"], since_s=2) == 3


def test_partly_written_line_waits_for_its_end(tmp_path) -> None:
    terms = Terms(tmp_path / "terms")
    for text, starts_s in (("started a connector:0 1", {}), ("started a connector:0 12\n", {"connector:0": [12]})):
        terms.path.write_text(text)
        terms.read()
        assert terms.starts_s == starts_s


@pytest.mark.parametrize(("shares", "is_even"), [([100, 114, 105], True), ([100, 116, 105], False), ([2, 4], True)])
def test_evenness_compares_largest_and_smallest_share(shares, is_even) -> None:
    assert trials.is_even(shares) == is_even


@pytest.mark.process
@pytest.mark.parametrize(
    "options", ["--products=tenure", "--products=tenure --relays", pytest.param("--products=etcd", marks=NEEDS_ETCD)]
)
def test_small_trial_reports_every_phase(options, monkeypatch, capsys) -> None:
    monkeypatch.setattr("bench.command.require_disk", lambda _: None)
    status = command.main(["--elections=12", "--replicas=2", "--rest=0", "--quick", *options.split()])
    printed = capsys.readouterr().out
    assert status == 0, printed
    cells = dict(line.split(" | ")[:2] for line in printed.replace("\n| ", "\n").splitlines() if " | " in line)
    assert {trials.COLD_START, trials.FAILOVER, trials.LONGEST_GAP, trials.MEMORY.format("voter")} <= cells.keys()
    assert float(cells[trials.MOVES]) >= 1
    assert ("deploy: CPU of all relays, s" in cells) == ("--relays" in options)
