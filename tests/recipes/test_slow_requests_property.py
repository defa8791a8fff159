"""Slow, wide work through a metered client is paid for once, in virtual time."""

import shutil
import subprocess
import sysconfig
from pathlib import Path

import pytest

# Only the sidecar's environment can simulate a node, and only this one has httpx.
PROGRAM = f"""
import sys
sys.path.append({sysconfig.get_path("purelib")!r})
from tests.client.jobs.slow_programs import check, draw
from tests.client.jobs.slow_world import SlowWorld, in_virtual_time
in_virtual_time(check)(SlowWorld(), program=draw(int(sys.argv[1]), ["metered", "recorded"]))
"""


@pytest.mark.process
@pytest.mark.parametrize("seed", range(100, 110))
def test_each_request_is_paid_for_once(seed):
    python = Path(shutil.which("tenure")).with_name("python")
    subprocess.run([python, "-c", PROGRAM, str(seed)], cwd=Path(__file__).parents[2], check=True, timeout=600)
