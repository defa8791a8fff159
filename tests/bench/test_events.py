"""``python -m bench events``, with a short history."""

import math

import pytest

from bench.durable.receiver import Receiver
from bench.events import command, traffic

pytestmark = pytest.mark.process
SMALL = ["--keys", "1000", "--events", "1000", "--rate", "5", "--seconds", "4", "--memory-mb", "0"]


@pytest.fixture(autouse=True)
def short_run(monkeypatch):
    monkeypatch.setattr(command, "READ_ROUNDS", 3)
    monkeypatch.setattr(traffic, "GROWTH_MAX", math.inf)  # The killed voter is still starting in the last samples.


def test_loaded_events_are_known_and_new_ones_run_once(capsys):
    assert command.main(SMALL) == 0
    output = capsys.readouterr().out
    assert "20 events were accepted, and 60 effects received" in output and "explain" in output


def test_repeated_effect_forgotten_key_and_growth_are_noticed(capsys, monkeypatch):
    add = Receiver.add
    monkeypatch.setattr(Receiver, "add", lambda *effect: [add(*effect), add(*effect)])
    monkeypatch.setattr(traffic, "key_of_event", lambda number: f"unknown-{number}")
    monkeypatch.setattr(traffic, "GROWTH_MAX", 0.5)
    assert command.main([*SMALL, "--phases", "traffic"]) == 1
    output = capsys.readouterr().out
    assert all(each in output for each in ("an effect was repeated", "a known key looked new", "the memory has grown"))
