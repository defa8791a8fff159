"""A relay's errors, exit statuses and imports."""

from __future__ import annotations

import subprocess
import sys

import pytest

from sidecar.relay import process, rejections
from sidecar.server.process import Status
from sidecar.services.calls import errors


def test_it_refuses_and_ends_as_a_voter_does():
    assert rejections.ROWS.items() <= {(reason, row._replace(meaning="")) for reason, row in errors.table()}
    assert (process.STOPPED, process.CANNOT_LISTEN, process.FAILED) == (Status.STOPPED, Status.LISTEN, Status.FAILED)


@pytest.mark.process
def test_it_loads_no_state_machine_and_no_log():
    code = "import sys, sidecar.cli.serve, sidecar.relay.process; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"sidecar.core.machine", "sidecar.consensus", "pysyncobj", "sqlite3", "cryptography", "pydantic"} & {
        *loaded
    }
