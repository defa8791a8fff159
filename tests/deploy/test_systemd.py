"""The file for systemd is understood, and does not start again what must stay down."""

from __future__ import annotations

import configparser
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from sidecar.config.settings import SETTINGS
from sidecar.server.process import Status

UNIT = Path(__file__).resolve().parents[2] / "deploy" / "systemd" / "tenure.service"


def test_unit_file_matches_sidecar_settings() -> None:
    unit = configparser.ConfigParser()
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    unit.read(UNIT)
    service = unit["Service"]
    assert service["RestartPreventExitStatus"].split() == [str(int(each)) for each in (Status.CONFIG, Status.STORE)]
    assert SETTINGS["data_dir"].default == Path("/var/lib") / service["StateDirectory"]
    assert Path(SETTINGS["agent_socket"].default).parent == Path("/run") / service["RuntimeDirectory"]
    assert int(service["TimeoutStopSec"]) * 1_000 > SETTINGS["drain_timeout_ms"].default


@pytest.mark.process
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed here")
def test_unit_file_passes_systemd_analyze(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/tenure/bin/tenure", str(Path(sys.executable).with_name("tenure"))))
    checked = subprocess.run(
        ["systemd-analyze", "verify", unit], check=False, capture_output=True, text=True, timeout=60
    )
    assert (checked.returncode, checked.stderr) == (0, "")
