"""The footprint's target is met beside the release, and missed beside this checkout itself."""

import pytest

from bench import footprint
from chaos.sim import releases

pytestmark = pytest.mark.process


@pytest.mark.parametrize("is_release", [True, False])
def test_exit_status_follows_the_ratio_of_lines(is_release, capsys):
    other = releases.get("0.5.0").folder if is_release else footprint.ROOT
    assert footprint.main(["--beside", str(other), "--rounds", "1"]) == (0 if is_release else 1)
    output = capsys.readouterr().out
    assert all(each in output for each in ("memory", "until it leads", "model turn"))


@pytest.mark.process
def test_footprint_needs_no_other_checkout(capsys) -> None:
    assert footprint.main(["--rounds", "1"]) == 0
    assert "lines with the stubs" in capsys.readouterr().out
