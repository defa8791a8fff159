"""Test a seeded sample of mutants on a copy of the tree, and fail if one survives that survivors.toml does not list."""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import importlib.util
import shutil
import subprocess
import sys
import time
import tomllib
from collections import Counter
from pathlib import Path

import msgspec

from scripts.mutation import testing
from scripts.mutation.sample import Mutant, draw
from scripts.mutation.testing import Measured, Outcome

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / "build" / "mutation"
TREE = WORK / "tree"
SURVIVORS = Path(__file__).with_name("survivors.toml")
PRODUCT = ("sidecar", "clients/python/src")
# The files to mutate, each with the tests that run first.
TARGETS = {
    "sidecar/consensus/*.py": ("tests/consensus/test_{stem}",),
    "sidecar/consensus/divergence/*.py": ("tests/consensus/divergence/test_{stem}",),
    "sidecar/core/coordination/leases.py": ("tests/core/test_golden", "tests/core/coordination/test_{stem}"),
    "sidecar/core/jobs/runs/[setw]*.py": ("tests/core/test_golden", "tests/core/jobs/test_runs"),
    "sidecar/core/coordination/sessions.py": ("tests/core/test_golden", "tests/core/coordination/test_{stem}"),
    "clients/python/src/tenure/_session/connection/session.py": ("tests/client/session/connection/",),
}
TESTS = [
    *("tests/consensus", "tests/core", "tests/proposer", "tests/services/sessions", "tests/services/test_members.py"),
    *("tests/client", "--ignore=tests/client/testing", "--ignore=tests/client/inspection/codec"),
    # This needs a listener beyond loopback.
    "--deselect=tests/consensus/test_transport.py::test_ipv6_wildcard_accepts_ipv4_connections",
    *("-m", "not (process or slow or sim)"),
]


class Result(msgspec.Struct):
    outcome: Outcome = "survived"
    # The version of the test that failed, and those of the tests that the mutant has survived.
    failed: str = ""
    passed: set[str] = set()


class State(msgspec.Struct):
    """The progress so far. It is valid for one version of the product's source."""

    source: str
    samples: dict[str, list[Mutant]] = {}
    tests: list[Measured] = []
    results: dict[str, Result] = {}

    def save(self) -> None:
        (WORK / "state.new").write_bytes(msgspec.json.encode(self))
        (WORK / "state.new").replace(WORK / "state.json")


def copy_tree() -> State:
    """Copy the checkout with its uncommitted changes, and load the progress that is still valid."""
    shutil.rmtree(TREE, ignore_errors=True)
    listing = subprocess.check_output(["git", "ls-files", "-coz", "--exclude-standard"], cwd=ROOT, text=True)
    digest = hashlib.sha256()
    for name in sorted(listing.split("\0")):
        if (ROOT / name).is_file():
            (TREE / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, TREE / name)
            if name.startswith(PRODUCT):
                digest.update((TREE / name).read_bytes())
    if (WORK / "state.json").exists():
        state = msgspec.json.decode((WORK / "state.json").read_bytes(), type=State)
        if state.source == digest.hexdigest():
            return state
    return State(digest.hexdigest())


def choose_tests(mutant: Mutant, tests: list[Measured], own: tuple[str, ...], budget_s: float) -> list[Measured]:
    """Return the tests that reach the mutant and fit into the budget: the module's own first, and cheap ones first."""

    def is_direct(test: Measured) -> bool:
        return not test.lines.get(mutant.path, set()).isdisjoint(mutant.reached_by)

    def is_related(test: Measured) -> bool:
        # A file of declarations has no line that runs during a test, so its neighbours' tests count as well.
        return mutant.path in test.lines or test.name.startswith(own[0].rpartition("/")[0])

    reaching = list(filter(is_related if mutant.on_import else is_direct, tests))
    reaching.sort(
        key=lambda test: (
            not test.name.startswith(own),
            not is_direct(test),
            mutant.path not in test.lines,
            test.seconds,
        )
    )
    chosen: list[Measured] = []
    for test in reaching:
        if not test.name.startswith(own):
            budget_s -= test.seconds
        if budget_s >= 0 or not chosen:
            chosen.append(test)
    return chosen


def try_mutant(mutant: Mutant, tests: list[Measured], result: Result) -> None:
    path = TREE / mutant.path
    source = path.read_text()
    try:
        write_source(path, mutant.apply(source))
        result.outcome, failed = testing.judge(TREE, tests)
    finally:
        write_source(path, source)
    if failed is None:
        result.passed |= {test.version for test in tests}
    result.failed = failed.version if failed else ""


def write_source(path: Path, source: str) -> None:
    path.write_text(source)
    # Python would take the cached bytecode for current if the size and the second of the change are the same.
    Path(importlib.util.cache_from_source(str(path))).unlink(missing_ok=True)


def report(mutants: list[Mutant], results: dict[str, Result]) -> int:
    listed = {
        f"{scope}: {change}": kind
        for kind, scopes in tomllib.loads(SURVIVORS.read_text()).items()
        for scope, changes in scopes.items()
        for change in changes
    }
    counts: Counter[str] = Counter()
    for mutant in mutants:
        outcome: str = results[mutant.key].outcome
        if outcome == "survived":
            outcome = listed.get(mutant.key, outcome)
        if outcome == "survived":
            print(f'survived at line {mutant.line}: ["{mutant.path} {mutant.scope}"] {mutant.change}')
        counts[outcome] += 1
    print(f"{len(mutants)} mutants:", ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()))
    if counts["survived"]:
        print(f"Add a test for each survivor, or give the reason in {SURVIVORS.relative_to(ROOT)}. Then run again.")
    return 1 if counts["survived"] else 0


def run(seed: int, size: int, budget_s: float) -> int:
    state = copy_tree()
    own_tests = {
        path.relative_to(TREE).as_posix(): tuple(prefix.format(stem=path.stem) for prefix in own)
        for pattern, own in TARGETS.items()
        for path in sorted(TREE.glob(pattern))
    }
    testing.preload()
    try:
        testing.measure(TREE, TESTS, list(own_tests), state.tests)
    finally:
        state.save()
    if (sample := f"{seed} {size}") not in state.samples:
        state.samples[sample] = draw(TREE, list(own_tests), seed, size)
        state.save()
    mutants = state.samples[sample]
    names = {test.version: test.name for test in state.tests}
    for number, mutant in enumerate(mutants, 1):
        result = state.results.setdefault(mutant.key, Result())
        if result.failed in names:
            continue
        result.outcome = "survived"
        started = time.monotonic()
        tests = choose_tests(mutant, state.tests, own_tests[mutant.path], budget_s)
        if not tests:
            print(f"{number:3} no test reaches   {mutant.key}")
        elif tests := [test for test in tests if test.version not in result.passed]:
            try_mutant(mutant, tests, result)
            state.save()
            detail = names.get(result.failed, f"{len(tests)} tests")
            print(f"{number:3} {result.outcome:9} {time.monotonic() - started:4.1f} s  {mutant.key}  [{detail}]")
    state.save()
    return report(mutants, state.results)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.mutation", description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--sample", type=int, default=300, help="the number of mutants")
    parser.add_argument("--budget-s", type=float, default=5, help="time per mutant for the tests of other modules")
    options = parser.parse_args()
    if options.sample < 1:
        parser.error("--sample must be at least 1")
    WORK.mkdir(parents=True, exist_ok=True)
    with (WORK / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run is using {WORK}; wait until it has finished")
        try:
            return run(options.seed, options.sample, options.budget_s)
        except testing.BaselineError as error:
            sys.exit(str(error))


if __name__ == "__main__":
    sys.exit(main())
