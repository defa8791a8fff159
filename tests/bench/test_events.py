"""``python -m bench events``, with a short history."""

import pytest

from bench.durable.receiver import Receiver
from bench.events import command, traffic

pytestmark = pytest.mark.process
SMALL = ["--keys", "1000", "--events", "1000", "--rate", "5", "--seconds", "4", "--memory-mb", "0"]


@pytest.fixture(autouse=True)
def short_run(monkeypatch):
    monkeypatch.setattr(command, "READ_ROUNDS", 3)
    monkeypatch.setattr(traffic, "GROWTH_MAX", 2)  # The caches of a new node are still filling.


def test_loaded_events_are_known_and_new_ones_run_once(capsys):
    assert command.main(SMALL) == 0
    output = capsys.readouterr().out
    assert "20 events were accepted, and 60 effects received" in output and "explain" in output


def test_repeated_effect_and_forgotten_key_are_noticed(capsys, monkeypatch):
    add = Receiver.add
    monkeypatch.setattr(Receiver, "add", lambda *effect: [add(*effect), add(*effect)])
    monkeypatch.setattr(traffic, "key_of_event", lambda number: f"unknown-{number}")
    assert command.main([*SMALL, "--phases", "traffic"]) == 1
    output = capsys.readouterr().out
    assert "an effect was repeated" in output and "a known key looked new" in output
