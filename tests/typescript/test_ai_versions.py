"""Tests that depend on a library's version, with the oldest and the newest AI SDK, and the newest providers' SDKs."""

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


@pytest.mark.parametrize("version", PACKAGES)
def test_adapter_passes_its_tests(version: str, tmp_path: Path) -> None:
    run_tests_with(PACKAGES[version], ["ai", "loop-keys", "loop-state"], tmp_path)


def test_newest_provider_sdks_time_out_and_poll_correctly(tmp_path: Path) -> None:
    run_tests_with(["openai@latest", "@anthropic-ai/sdk@latest"], ["sdk-timeouts", "polls"], tmp_path)


def run_tests_with(packages: list[str], names: list[str], tmp_path: Path) -> None:
    tests = [f"build/test/{name}.test.js" for name in names]
    # Node finds the other libraries one directory further up.
    (tmp_path / "node_modules").symlink_to(CLIENT / "node_modules")
    (tmp_path / "conformance").symlink_to(CLIENT.parent / "conformance")
    project = tmp_path / "project"
    project.mkdir()
    (project / "package.json").write_text("{}")
    environment = {"TENURE_BIN": str(ROOT / ".venv/bin/tenure"), **os.environ}
    for command in (
        ["npm", "install", "--no-audit", "--no-fund", *packages],
        [str(CLIENT / "node_modules/.bin/tsc"), "--project", str(CLIENT), "--noCheck", "--outDir", "build"],
        ["node", "--test", "--test-concurrency=1", "--test-reporter=spec", "--test-timeout=300000", *tests],
    ):
        subprocess.run(command, cwd=project, env=environment, check=True)
