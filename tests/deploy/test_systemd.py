"""The file for systemd is understood, and does not start again what must stay down."""

from __future__ import annotations

import configparser
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from sidecar.cli.cluster.node_files import TEMPLATES
from sidecar.config.checks import SUPERVISED_DIRECTORIES
from sidecar.config.settings import SETTINGS
from sidecar.core.kernel.commands import Limits
from sidecar.server.process import Status

UNITS = [Path(__file__).resolve().parents[2] / "deploy/systemd/tenure.service", TEMPLATES / "tenure.service"]

pytestmark = pytest.mark.parametrize("path", UNITS, ids=["environment", "generated"])


def test_unit_file_matches_sidecar_settings(path: Path) -> None:
    unit = configparser.ConfigParser()
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    unit.read(path)
    service = unit["Service"]
    assert service["RestartPreventExitStatus"].split() == [str(int(each)) for each in (Status.CONFIG, Status.STORE)]
    data, backups = (Path("/var/lib", name) for name in service["StateDirectory"].split())
    assert SETTINGS["data_dir"].default == data
    assert f'backup_dir = "{backups}"' in (TEMPLATES / "tenure.toml").read_text()
    assert Path(SETTINGS["agent_socket"].default).parent == Path("/run") / service["RuntimeDirectory"]
    assert service["RuntimeDirectoryPreserve"] == "yes"
    assert (data, backups, Path("/run", service["RuntimeDirectory"])) == SUPERVISED_DIRECTORIES
    assert int(service["TimeoutStopSec"]) * 1_000 > SETTINGS["drain_timeout_ms"].default


def test_unit_awaits_the_start_and_never_gives_up(path: Path) -> None:
    unit = configparser.ConfigParser()
    unit.read(path)
    assert (unit["Service"]["Type"], unit["Service"]["TimeoutStartSec"]) == ("notify", "infinity")
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"


def test_unit_has_descriptors_for_all_sessions(path: Path) -> None:
    unit = configparser.ConfigParser()
    unit.read(path)
    assert int(unit["Service"]["LimitNOFILE"]) > 2 * Limits().sessions_max


@pytest.mark.process
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed here")
def test_unit_file_passes_systemd_analyze(path: Path, tmp_path: Path) -> None:
    unit = tmp_path / path.name
    unit.write_text(path.read_text().replace("/opt/tenure/bin/tenure", str(Path(sys.executable).with_name("tenure"))))
    checked = subprocess.run(
        ["systemd-analyze", "verify", unit], check=False, capture_output=True, text=True, timeout=60
    )
    assert (checked.returncode, checked.stderr) == (0, "")
