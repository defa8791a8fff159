"""The adapter's tests, with the oldest and the newest AI SDK that the package accepts."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

ROOT = Path(__file__).resolve().parents[2]
CLIENT = ROOT / "clients" / "typescript"
OLDEST = json.loads((CLIENT / "package.json").read_text())["peerDependencies"]["ai"].removeprefix(">=")
PACKAGES = {
    "oldest": [f"ai@{OLDEST}", "@ai-sdk/openai@3.0.0"],
    "newest": ["ai@latest", "@ai-sdk/openai@latest", "@ai-sdk/mcp@latest"],
}
TESTS = [f"build/test/{name}.test.js" for name in ("ai", "loop-keys", "loop-state")]


@pytest.mark.parametrize("version", PACKAGES)
def test_adapter_passes_its_tests(version: str, tmp_path: Path) -> None:
    # Node finds the other libraries one directory further up.
    (tmp_path / "node_modules").symlink_to(CLIENT / "node_modules")
    project = tmp_path / "project"
    project.mkdir()
    (project / "package.json").write_text("{}")
    environment = {"TENURE_BIN": str(ROOT / ".venv/bin/tenure"), **os.environ}
    for command in (
        ["npm", "install", "--no-audit", "--no-fund", *PACKAGES[version]],
        [str(CLIENT / "node_modules/.bin/tsc"), "--project", str(CLIENT), "--noCheck", "--outDir", "build"],
        ["node", "--test", "--test-concurrency=1", "--test-reporter=spec", "--test-timeout=300000", *TESTS],
    ):
        subprocess.run(command, cwd=project, env=environment, check=True)
