"""`make dist` with fake builders. scripts/check_install.py builds and installs the real files."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys

import pytest
from tenure.version import __version__

from scripts.dist import ROOT, SUMS, VERSIONS

pytestmark = pytest.mark.process

WHEELS = {f"{name}{__version__}-py3-none-any.whl" for name in ("tenure-", "tenure_sidecar-")}


@pytest.fixture
def dist(tmp_path):
    """Return a function that runs the script in a small checkout, with only the given shell scripts on the PATH."""
    for name in (*VERSIONS, "Dockerfile", "scripts/dist.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "dist").mkdir()

    def run(*arguments, **tools):
        for name, script in (tools | {"uv": "\n".join(f'echo >"$7/{wheel}"' for wheel in WHEELS)}).items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)
        command = [sys.executable, tmp_path / "scripts/dist.py", *arguments]
        environment = {"PATH": str(tmp_path)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
        return done.returncode, done.stdout + done.stderr, set(os.listdir(tmp_path / "dist"))

    return run


@pytest.mark.parametrize(("failing", "expected"), [("info", 0), ("pull", 0), ("build", 1)])
def test_missing_parts_are_named_with_reasons(dist, failing, expected):
    status, output, files = dist(docker=f"case $1 in inspect|{failing}) echo no luck >&2; exit 1; esac")
    assert (status, files) == (expected, {SUMS, *WHEELS})
    assert "left out npm: npm is not installed" in output and "left out chart: helm is not installed" in output
    assert f"'docker {failing}" in output.partition("left out image:")[2] and "no luck" in output
    assert dist("image")[::2] == (1, files)


def test_only_the_previous_build_is_removed(dist, tmp_path):
    (tmp_path / "dist/tenure-1-notes.tar").touch()
    assert f"tenure-image-{__version__}.tar" in dist(docker='case $1 in save) echo >"$3"; esac')[2]
    assert dist("wheels")[2] == {"tenure-1-notes.tar", SUMS, *WHEELS}
    assert dist("--clean")[2] == {"tenure-1-notes.tar"}


def test_foreign_checksum_file_is_kept(dist, tmp_path):
    (tmp_path / "dist" / SUMS).write_text(f"{'0' * 64}  ../Dockerfile\n")
    assert dist()[::2] == dist("--clean")[::2] == (1, {SUMS})


@pytest.mark.parametrize("name", VERSIONS)
def test_different_versions_build_nothing(dist, tmp_path, name):
    text = (ROOT / name).read_text()
    *_, last = re.finditer(VERSIONS[name], text, re.MULTILINE)
    (tmp_path / name).write_text(f"{text[: last.start(1)]}9.9.9{text[last.end(1) :]}")
    status, output, files = dist()
    assert (status, files) == (1, set()) and f"{name}: 9.9.9" in output
