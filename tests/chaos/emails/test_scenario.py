"""The short version of the email scenario, with real processes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from chaos.__main__ import main
from chaos.emails.plan import CUSTOMERS_MIN

pytestmark = pytest.mark.process

SHORT = ["emails", "--customers", str(CUSTOMERS_MIN), "--seed", "1"]


def test_every_customer_gets_exactly_one_email(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status = main([*SHORT, "--report", str(tmp_path)])
    printed = capsys.readouterr().out
    assert status == 0, printed + (tmp_path / "emails/logs/operator.log").read_text()[-5_000:]
    assert f"{CUSTOMERS_MIN} got one email, 0 more than one, 0 none" in printed
    assert re.search(r"[1-9]\d* emails in the old wording, [1-9]\d* in the new, 1 held", printed), printed
    assert " 0 of them for a finished step" in printed
    assert "42 in the backup or accepted after the restore: 41 sent once, 1 listed for review, 0 dropped" in printed
    assert "6 accepted between backup and restore: 3 sent, 3 lost" in printed


def test_the_same_agent_without_effect_sends_duplicates(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status = main([*SHORT, "--without", "effect", "--report", str(tmp_path)])
    printed = capsys.readouterr().out
    assert status == 1, printed
    assert re.search(r" [1-9]\d* more than one, 0 none", printed), printed


def test_only_a_kill_needs_a_person(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status = main(["emails", "--night", "short", "--agents", "python", "--seed", "1", "--report", str(tmp_path)])
    printed = capsys.readouterr()
    assert status == 0, printed.out + printed.err
