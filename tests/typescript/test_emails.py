"""The short version of the email scenario, with Python and TypeScript replicas that serve the same jobs."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.__main__ import main
from chaos.emails.plan import CUSTOMERS_MIN

pytestmark = pytest.mark.process


def test_every_customer_gets_exactly_one_email(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    size = ["--customers", str(CUSTOMERS_MIN), "--seed", "1"]
    status = main(["emails", "--agents", "mixed", *size, "--report", str(tmp_path)])
    printed = capsys.readouterr()
    assert status == 0, printed.out + printed.err
    assert f"{CUSTOMERS_MIN} got one email, 0 more than one, 0 none" in printed.out
    assert " 0 of them for a finished step" in printed.out
    assert "41 sent once, 1 listed for review, 0 dropped" in printed.out


def test_only_a_kill_needs_a_person(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status = main(["emails", "--night", "short", "--agents", "typescript", "--seed", "1", "--report", str(tmp_path)])
    printed = capsys.readouterr()
    assert status == 0, printed.out + printed.err
