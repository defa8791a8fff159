"""Compares generated handlers with those of the last release without ``strict``, on its own generator and client."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from chaos.sim.releases import RELEASES, ROOT

RELEASE = "0.6.0"
PROGRAM = Path(__file__).with_name("histories.py")
# Each seed is played with and without loops and hand-overs.
SEEDS = os.environ.get("RELEASED_SEEDS", "50")


def unpack_release(parent: Path) -> Path:
    archive = parent / "release.zip"
    subprocess.run(["git", "archive", "--output", archive, RELEASES[RELEASE], "chaos", "clients"], cwd=ROOT, check=True)
    shutil.unpack_archive(archive, parent / "release")
    return parent / "release"


def assert_same_histories(release: Path, form: str) -> None:
    released = _play(release, form)
    current = _play(ROOT, form)
    assert released
    assert current.keys() == released.keys()
    different = [flags for flags in released if current[flags] != released[flags]]
    for flags in different:
        assert current[flags] == released[flags], f"{different}\nnow: {current[flags]}\nthen: {released[flags]}"


def _play(checkout: Path, form: str) -> dict[str, list[object]]:
    path = f"{checkout}{os.pathsep}{checkout / 'clients/python/src'}"
    environment = os.environ | {"PYTHONPATH": path, "PYTHONSAFEPATH": "1", "PYTHONHASHSEED": "0"}
    output = subprocess.check_output([sys.executable, PROGRAM, form, SEEDS], env=environment, text=True)
    client, *lines = output.splitlines()
    assert Path(client).is_relative_to(checkout)
    return dict(map(json.loads, lines))
