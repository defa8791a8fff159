"""A relay's errors, exit statuses and imports."""

from __future__ import annotations

import subprocess
import sys

import pytest

from sidecar.relay import process, rejections
from sidecar.server.process import Status
from sidecar.services.calls import errors


def test_relay_errors_and_exit_statuses_match_voter():
    assert rejections.ROWS.items() <= {(reason, row._replace(meaning="")) for reason, row in errors.table()}
    assert (process.STOPPED, process.CANNOT_LISTEN, process.FAILED) == (Status.STOPPED, Status.LISTEN, Status.FAILED)


@pytest.mark.process
def test_relay_imports_no_state_machine_or_log():
    code = "import sys, sidecar.cli.serve, sidecar.relay.process; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"sidecar.core.machine", "sidecar.consensus", "pysyncobj", "sqlite3", "cryptography", "pydantic"} & {
        *loaded
    }
