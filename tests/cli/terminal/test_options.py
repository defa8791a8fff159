"""Options that commands share: who did it, where nobody says so; and words of which there are few."""

from __future__ import annotations

import getpass
import os

import pytest

from sidecar.cli.app import run
from sidecar.cli.terminal.options import current_user


@pytest.fixture(autouse=True)
def nobody_known(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TENURE_ACTOR", "USER", "LOGNAME", "LNAME", "USERNAME"):
        monkeypatch.delenv(name, raising=False)


def test_current_user_comes_from_environment_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", "lena")
    assert current_user() == "lena"
    monkeypatch.setenv("USER", "ulla")
    assert current_user() == "ulla"
    monkeypatch.setenv("USER", " ")
    assert current_user() == "lena"


def test_current_user_falls_back_to_process_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    assert current_user() == getpass.getuser()

    def unknown() -> str:
        raise KeyError("getpwuid(): uid not found: 4711")

    monkeypatch.setattr(getpass, "getuser", unknown)
    assert current_user() == f"uid-{os.getuid()}"


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("job resolve x 09:00 --as done --attempt 1 --reason x", "'done' is not one of succeeded, failed, retry"),
        ("job occurrences --state over", "'over' is not one of pending, running, retrying"),
        ("job show x -o xml", "'xml' is not one of text, wide, json, yaml"),
        ("dedup resolve k --as done --attempt 1 --reason x", "'done' is not one of completed, failed"),
        ("dedup ls --state over", "'over' is not one of in-progress, completed"),
    ],
)
def test_invalid_choice_is_rejected_with_valid_choices(
    command: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(command.split()) == 2
    assert said in capsys.readouterr().err


BIG = "9" * 20


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (f"dedup resolve k --as failed --attempt {BIG} --reason x", f"{BIG} is too large"),
        ("job resolve x 09:00 --as failed --attempt 3000000000 --reason x", "not allowed: 0 to 2147483647"),
        (f"lease release x --token {BIG} --reason x", f"{BIG} is too large"),
        ("lock x --priority 101 -- true", "101 is not allowed: -100 to 100"),
        (f"tenant share x jobs={BIG} --reason x", f"'jobs={BIG}' is not a valid quota"),
        ("tenant share x jobs=-1 --reason x", "'jobs=-1' is not a valid quota"),
        ("audit --since inf", "'inf' is not allowed: 0s to 36500d"),
        ("auth token create x --role admin --reason x --for 1e300", "'1e300' is not allowed: 1s to 36500d"),
        ("status --timeout inf", "'inf' is not allowed: 1ms to 36500d"),
        ("lock x --ttl 0.1 -- true", "'0.1' is not allowed: 500ms to 1h"),
    ],
)
def test_number_beyond_api_range_is_rejected(command: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(command.split()) == 2
    assert said in capsys.readouterr().err
