"""The lanes of .ci/run: together they run every test, a diff selects them, and a failed step fails the run."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest

from scripts import lanes
from scripts.lanes import matches, read_variable
from scripts.source_files import ROOT, list_source_files

LANES = lanes.read_lanes()
STEPS = sorted({step for name, lane in LANES.items() if name != "gate" for step in lane.steps})
CLIENT = "clients/python/src/tenure"


def collects(step, file, skipped_directories):
    """Return whether pytest finds a file with the arguments of this step."""
    if not lanes.names_test(step, file.as_posix()):
        return False
    for path in filter(file.is_relative_to, read_variable(step, "TESTS").split()):
        between = file.relative_to(path).parent.parts
        if not any(fnmatch(name, pattern) for name in between for pattern in skipped_directories):
            return True
    return False


def is_partition(filters):
    """Return whether there is one step without a filter, or one for each marker and one for the rest."""
    markers = sorted(each for each in filters if each.isidentifier())
    return sorted(filters) == sorted([*markers, " and ".join(f"not {marker}" for marker in markers)])


@pytest.mark.gate
def test_every_test_belongs_to_one_step(pytestconfig):
    skipped = pytestconfig.getini("norecursedirs")

    def is_run_once(file):
        return is_partition([read_variable(step, "MARKS") for step in STEPS if collects(step, file, skipped)])

    assert not is_run_once(Path("tests/new/test_a.py"))
    assert not is_run_once(Path("tests/deploy/chart/test_a.py"))
    assert not any(map(is_partition, [["", ""], ["a"], ["not a"], ["a", "not b"], ["a", "not a and not b"]]))
    files = [path.relative_to(ROOT) for path in list_source_files()]
    tests = [file for file in files if any(map(file.match, pytestconfig.getini("python_files")))]
    assert tests
    assert [str(file) for file in tests if not is_run_once(file)] == [], "name each of them once in .ci/steps"


def test_every_typescript_test_is_where_npm_finds_it():
    assert {path.parent for path in list_source_files() if path.match("*.test.ts")} == {
        ROOT / "clients/typescript/test"
    }


@pytest.mark.gate
@pytest.mark.parametrize("step", [step for step in lanes.plan_steps(LANES) if read_variable(step, "TESTS")])
def test_step_passes_its_paths_and_markers_to_pytest(step):
    # The variables of the make that runs this test must not reach the step.
    environment = {"PATH": os.environ["PATH"]}
    printed = subprocess.check_output([*shlex.split(step), "--dry-run"], cwd=ROOT, env=environment, text=True)
    arguments = shlex.split(re.findall(r"-m pytest (.*)", printed)[-1])
    assert [each for each in arguments if "tests/" in each] == read_variable(step, "TESTS").split()
    assert "-k" not in arguments
    assert (arguments[arguments.index("-m") + 1] if "-m" in arguments else "") == read_variable(step, "MARKS")


@pytest.mark.gate
def test_every_path_of_a_lane_exists():
    patterns = {pattern for lane in LANES.values() for pattern in lane.paths}
    assert sorted(pattern for pattern in patterns if not any(ROOT.glob(pattern))) == []


@pytest.mark.parametrize(
    ("pattern", "path", "expected"),
    [("a", "a/b/c", True), ("a", "ab", False), ("a/b", "a", False), ("*.md", "a.md", True), ("*.md", "a/b.md", False)],
)
def test_pattern_matches_whole_names(pattern, path, expected):
    assert matches(pattern, path) == expected


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("sidecar/core/jobs/a.py", "core cluster upgrade"),
        ("sidecar/core/kernel/levels.py", "core cluster upgrade old-releases"),
        ("sidecar/cli/a.py", "cli docs"),
        (f"{CLIENT}/_jobs/a.py", "python handlers"),
        ("tests/core/testdata/a", "core"),
        ("README.md", "docs"),
    ],
)
def test_typical_change_selects_few_lanes(path, expected):
    assert lanes.select(LANES, [path]).keys() == {"gate", *expected.split()}


def test_gate_tier_is_left_out_only_beside_the_gate():
    steps = ["make test-paths TESTS=a", 'make test-paths MARKS="not b"', "make test-go"]
    chosen = {"a": lanes.Lane(None, steps=steps)}
    assert list(lanes.plan_steps(chosen)) == steps
    marks = [read_variable(step, "MARKS") for step in lanes.plan_steps(chosen | {"gate": lanes.Lane(None)})]
    assert marks == ["not gate", "not b and not gate", ""]


SAMPLE_STEPS = """
[gate] 90
run echo g >>../ran
[a] ?
paths a docs
run false
run echo a >>../ran
run echo shared >>../ran
[a-b] 30
paths b
run echo b >>../ran; : TESTS=tests/b
run echo shared >>../ran
[c] ?
run : TESTS=tests/c
"""


@pytest.fixture
def project(tmp_path):
    """A repository with the runner and four lanes, on a branch that has started at main."""
    root = tmp_path / "project"
    shutil.copytree(ROOT / ".ci", root / ".ci")
    files = {
        ".ci/install": "#!/bin/sh\n",
        ".ci/steps": SAMPLE_STEPS,
        ".gitignore": "ignored",
        "Makefile": ".venv/.dev:\n",
        "a/file": "text",
        "b/file": "other text",
        "docs/guide/page.md": "",
        "scripts/lanes.py": Path(lanes.__file__).read_text(),
        "tests/b/test_b.py": "from tests.c import helper\nblock('guide/page.md')",
        "tests/c/helper.py": "",
        "../ran": "",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    run_shell(root, "git init -qb main && commit && git switch -qc work").check_returncode()
    return root


def run_shell(root, script):
    commit = "commit() { git add -A && git -c user.name=n -c user.email=n@example.com commit -qm m; }"
    environment = {"PATH": os.environ["PATH"], "PYTHON": sys.executable}
    command = ["bash", "-ec", f"{commit}\n{script}"]
    return subprocess.run(
        command, cwd=root, env=environment, stdout=subprocess.PIPE, text=True, check=False, timeout=60
    )


@pytest.mark.gate
@pytest.mark.parametrize(
    ("arguments", "status", "ran"),
    [
        ("", 0, "g"),
        ("a", 1, "a shared"),
        ("a-b a-b", 0, "b shared"),
        ("all", 1, "g a shared b"),
        ("changed", 0, "g b shared"),
        ("changed --list", 0, ""),
        ("--help", 0, ""),
        ("a b", 2, ""),
    ],
)
def test_runner_runs_chosen_steps_once_and_reports_failures(project, arguments, status, ran):
    assert run_shell(project, f"touch b/new; bash .ci/run {arguments}").returncode == status
    assert (project.parent / "ran").read_text().split() == ran.split()


@pytest.mark.gate
def test_runner_prints_times_first_and_totals_last(project):
    first, _, rest = run_shell(project, "bash .ci/run all").stdout.partition("====")
    assert [" ".join(line.split()) for line in first.strip().splitlines()] == [
        *("gate 1.5 min", "a not measured", "a-b 0.5 min", "c not measured"),
        "together 2.0 min on two cores, plus 2 not measured",
    ]
    totals = dict(re.findall(r"^(\S+) +\d+  (\w+)$", rest, re.MULTILINE))
    assert totals == {"setup": "passed", "gate": "passed", "a": "FAILED", "a-b": "passed", "c": "passed"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("touch ignored", ""),
        ("echo x >a/file", "a"),
        ("echo x >a/file; git add a; printf text >a/file", "a"),
        ("touch 'b/né w'", "a-b"),
        ("rm a/file; commit", "a"),
        ("git mv a/file b/moved; commit", "a a-b"),
        ("touch unknown", "a a-b c"),
        ("echo x >tests/c/helper.py", "a-b c"),
        ("echo x >docs/guide/page.md", "a a-b"),
        ("git switch -q main; touch a/new; commit; git switch -q work; touch b/new", "a-b"),
        ("touch a/new; commit; git branch pushed; git branch -qu pushed", "a"),
        ("git switch -q main; git branch -qu work; touch a/new; commit", "a"),
        ("git update-ref refs/remotes/origin/main main; git branch -qD main; touch a/new; commit", "a"),
        ("git branch -qD main", "a a-b c"),
    ],
)
def test_diff_selects_lanes(project, change, expected):
    printed = run_shell(project, f"{change}; bash .ci/run changed --list").stdout
    assert re.findall(r"^(gate|a|a-b|c) ", printed, re.MULTILINE) == ["gate", *expected.split()]
