"""Reasons are declared: whatever the state machine gives as one is known by its parts."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from sidecar.config.settings import SETTINGS
from sidecar.core.jobs.reasons import ParsedReason, WaitCause, Why, add_not_done, parse, split_not_done, write
from sidecar.core.jobs.repeats import Obstacle
from sidecar.scheduling import misfires
from sidecar.server.sampler import metric_label
from sidecar.text.reasons import WORDS, describe

GOLDEN = Path(__file__).resolve().parents[1] / "core" / "testdata"
ENDED = re.compile(r"\* (?:RUN|OCCURRENCE)_(?:ENDED|MISSED) .*?\breason=(.+?)(?= [a-z_]+=|$)", re.MULTILINE)


def test_every_reason_of_the_golden_scenarios_is_declared() -> None:
    found = {reason for path in GOLDEN.glob("*.txt") for reason in ENDED.findall(path.read_text())}
    assert len(found) > 20
    assert not {reason for reason in found if parse(reason).why not in WORDS}
    for reason in (misfires.MISFIRE_SKIP, misfires.MISFIRE_LATEST, misfires.OVER_CATCH_UP_MAX, misfires.OUT_OF_WINDOW):
        assert reason in WORDS


@pytest.mark.parametrize(
    ("reason", "parts", "label"),
    [
        ("", (None, ""), ""),
        ("overlap", (Why.OVERLAP, "overlap"), "overlap"),
        ("paused k12", (Why.PAUSED, "paused k12", "", "k12"), "paused"),
        ("attempts used up", (Why.ATTEMPTS_USED, "attempts used up"), "attempts_used_up"),
        (
            "starting_deadline: no worker",
            (Why.STARTING_DEADLINE, "starting_deadline", "no worker"),
            "starting_deadline",
        ),
        ("after_interrupt:killed", (Why.AFTER_INTERRUPT, "after_interrupt", "killed"), "after_interrupt"),
        ("killed: no acknowledgement", (Why.KILLED, "killed", "no acknowledgement"), "killed"),
        ("resolved by ann", (Why.RESOLVED, "resolved by ann"), "other"),
        ("of a newer version", (None, "of a newer version"), "other"),
    ],
)
def test_reason_is_parsed_into_parts(reason: str, parts: tuple, label: str) -> None:
    assert parse(reason) == ParsedReason(*parts)
    assert metric_label(reason) == label
    assert parse(reason).unacknowledged is reason.endswith("no acknowledgement")


@pytest.mark.parametrize("why", Why)
def test_written_reason_parses_to_its_keyword(why: Why) -> None:
    assert type(write(why)) is str
    assert parse(write(why, "a: detail"))[:3] == (why, why.value, "a: detail")


@pytest.mark.parametrize(("stored", "before"), [("", ""), ("after_interrupt:killed", "after_interrupt:killed; ")])
def test_not_done_effect_count_round_trips_through_reason_text(stored: str, before: str) -> None:
    assert split_not_done(add_not_done(stored, 2)) == (before, 2)
    assert split_not_done(add_not_done(stored, 0)) == (stored, 0)


@pytest.mark.parametrize("why", Why)
def test_every_keyword_has_words(why: Why) -> None:
    assert why in WORDS
    settings = {name for name in SETTINGS if name.startswith("limits_")}  # A limit's message must name its setting.
    assert set(re.findall(r"\w*_\w*", describe(parse(write(why))))) <= settings


def test_no_reason_of_the_golden_scenarios_is_described_with_a_code() -> None:
    found = {reason for path in GOLDEN.glob("*.txt") for reason in ENDED.findall(path.read_text())}
    found |= {write(Why.REPEAT, each) for each in Obstacle} | {write(Why.STARTING_DEADLINE, each) for each in WaitCause}
    found.add(add_not_done(write(Why.AFTER_INTERRUPT, Why.JOB_DELETED), 2))
    codes = re.compile("|".join(each for each in (*Why, *Obstacle, "not now") if "_" in each or each == "not now"))
    assert not [text for reason in found if codes.search(text := describe(parse(reason)))]
