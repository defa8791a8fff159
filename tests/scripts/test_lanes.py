"""The lanes of .ci/run: together they run every test, and a step that fails makes the run fail."""

import re
import shlex
import shutil
import subprocess
from fnmatch import fnmatch
from pathlib import Path

import pytest

from scripts.source_files import ROOT, list_source_files

STEPS = re.findall(r"^([a-z-]+) +\S+ +(.+)", (ROOT / ".ci/steps").read_text(), re.MULTILINE)


def list_test_arguments(command):
    words = [word.removeprefix("TESTS=") for word in shlex.split(command) if word.startswith("TESTS=")]
    return " ".join(words).split()


def collects(arguments, file, skipped_directories):
    """Return whether pytest finds a file with these arguments."""
    ignored = [each.removeprefix("--ignore=") for each in arguments if each.startswith("--ignore=")]
    if any(map(file.is_relative_to, ignored)):
        return False
    for path in filter(file.is_relative_to, arguments):
        between = file.relative_to(path).parent.parts
        if not any(fnmatch(name, pattern) for name in between for pattern in skipped_directories):
            return True
    return False


@pytest.mark.gate
def test_every_test_file_belongs_to_one_lane(pytestconfig):
    skipped = pytestconfig.getini("norecursedirs")
    steps = [list_test_arguments(command) for lane, command in STEPS if lane != "gate"]

    def count_steps(file):
        return sum(collects(arguments, file, skipped) for arguments in steps)

    assert count_steps(Path("tests/new/test_a.py")) == 0
    assert count_steps(Path("tests/deploy/chart/test_a.py")) == 0
    files = [path.relative_to(ROOT) for path in list_source_files()]
    tests = [file for file in files if any(map(file.match, pytestconfig.getini("python_files")))]
    assert tests
    assert [str(file) for file in tests if count_steps(file) != 1] == [], "name each of them once in .ci/steps"


def test_every_typescript_test_is_where_npm_finds_it():
    assert {path.parent for path in list_source_files() if path.match("*.test.ts")} == {
        ROOT / "clients/typescript/test"
    }


@pytest.mark.gate
@pytest.mark.parametrize("command", [command for _, command in STEPS if list_test_arguments(command)])
def test_step_passes_its_paths_to_pytest_unfiltered(command):
    printed = subprocess.check_output([*shlex.split(command), "--dry-run"], cwd=ROOT, text=True)
    arguments = shlex.split(re.findall(r"-m pytest (.*)", printed)[-1])
    assert [each for each in arguments if "tests/" in each] == list_test_arguments(command)
    assert not {"-m", "-k"} & set(arguments)


def test_contributing_names_every_lane():
    section = (ROOT / "CONTRIBUTING.md").read_text().partition("### Lanes")[2].partition("\n#")[0]
    assert set(re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE)) == {lane for lane, _ in STEPS} - {"gate"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("lanes", "status", "ran"), [("", 0, "g"), ("a", 1, "a"), ("a-b", 0, "b"), ("all", 1, "a b"), ("a b", 2, "")]
)
def test_runner_runs_chosen_lanes_and_reports_failures(tmp_path, lanes, status, ran):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci/install").write_text("#!/bin/sh\n")
    (tmp_path / ".ci/steps").write_text("gate - echo g >>ran\na - false\na - echo a >>ran\na-b - echo b >>ran\n")
    (tmp_path / "Makefile").write_text(".venv/.dev:\n")
    (tmp_path / "ran").touch()
    done = subprocess.run(["bash", tmp_path / ".ci/run", *lanes.split()], check=False, timeout=60)
    assert done.returncode == status
    assert (tmp_path / "ran").read_text().split() == ran.split()
