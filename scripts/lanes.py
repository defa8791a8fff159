"""Reads .ci/steps, chooses the lanes of a run, and prints them with their times. .ci/run then runs their steps."""

from __future__ import annotations

import argparse
import re
import shlex
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
GATE = "gate"
# A change is compared with the first of these that exists. A branch's own upstream would hide its pushed commits.
BASES = ("main@{upstream}", "origin/main", "main")


@dataclass
class Lane:
    seconds: int | None
    paths: list[str] = field(default_factory=list)
    needs: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)

    def has_test(self, path: str) -> bool:
        return any(names_test(step, path) for step in self.steps)


def read_lanes() -> dict[str, Lane]:
    lanes: dict[str, Lane] = {}
    for line in (ROOT / ".ci/steps").read_text().splitlines():
        match line.split(maxsplit=1):
            case [] | ["#", *_]:
                pass
            case [name, seconds] if re.fullmatch(r"\[[a-z-]+\] (\d+|\?)", line) and name[1:-1] not in lanes:
                lane = lanes[name[1:-1]] = Lane(None if seconds == "?" else int(seconds))
            case ["paths", words]:
                lane.paths += words.split()
            case ["needs", words]:
                lane.needs += words.split()
            case ["run", command]:
                lane.steps.append(command)
            case _:
                raise SystemExit(f".ci/steps has an invalid line, or a lane twice: {line}")
    return lanes


def read_variable(step: str, name: str) -> str:
    """Return the value that a step gives to a variable of the Makefile, or an empty string."""
    return next((word.partition("=")[2] for word in shlex.split(step) if word.startswith(f"{name}=")), "")


def matches(pattern: str, path: str) -> bool:
    """Return whether the pattern matches the path or one of its directories."""
    wanted, names = pattern.split("/"), path.split("/")
    return len(wanted) <= len(names) and all(map(fnmatchcase, names, wanted))


def names_test(step: str, path: str) -> bool:
    words = read_variable(step, "TESTS").split()
    ignored = [word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")]
    return any(matches(word, path) for word in words) and not any(matches(word, path) for word in ignored)


def find_tests_that_use(path: str) -> list[str]:
    """Return the test code that imports this test helper, or names this page of the manual."""
    if path.startswith("tests/") and path.endswith(".py"):
        package, _, module = path.removesuffix(".py").replace("/", ".").rpartition(".")
        pattern = rf"\b{package}(\.| import .*\b){module}\b"
    elif path.startswith("docs/") and path.count("/") > 1:
        pattern = re.escape(path.removeprefix("docs/"))
    else:
        return []
    users = [file for file in ROOT.glob("tests/**/*.py") if re.search(pattern, file.read_text())]
    return [file.relative_to(ROOT).as_posix() for file in users]


def select(lanes: Mapping[str, Lane], changed: Iterable[str]) -> dict[str, str]:
    """Return the lanes for these changed paths, each with the first path that has selected it."""
    others = {name: lane for name, lane in lanes.items() if name != GATE}
    reasons = {GATE: "every change"}
    for path in changed:
        names = [
            name
            for name, lane in others.items()
            if lane.has_test(path) or any(matches(pattern, path) for pattern in lane.paths)
        ]
        if not names:
            reasons = dict.fromkeys(others, f"{path} matches no lane") | reasons
        users = find_tests_that_use(path) if len(reasons) < len(lanes) else []
        names += [name for name, lane in others.items() if any(map(lane.has_test, users))]
        reasons = dict.fromkeys(names, path) | reasons
    return reasons


def run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True, stderr=subprocess.PIPE)


def select_changed(lanes: Mapping[str, Lane]) -> dict[str, str]:
    for branch in BASES:
        try:
            base = run_git("merge-base", "HEAD", branch).strip()
        except (subprocess.CalledProcessError, FileNotFoundError):
            continue
        # Without rename detection, a moved file counts with both of its paths.
        diff = ("diff", "--name-only", "--no-renames", "-z")
        listed = run_git(*diff, base, "--") + run_git(*diff, "--cached", base, "--")
        listed += run_git("ls-files", "--others", "--exclude-standard", "-z")
        changed = sorted(set(listed.split("\0")) - {""})
        print(f"files that differ from {base[:8]}, the merge base with {branch}: {len(changed)}")
        if branch == run_git("branch", "--show-current").strip():
            print(f"{branch} has no upstream, so only uncommitted changes count. Commit on another branch.")
        return select(lanes, changed)
    print(f"there is no merge base with any of {', '.join(BASES)}, so every lane is selected")
    return dict.fromkeys(lanes, "")


def plan_steps(lanes: Mapping[str, Lane]) -> dict[str, list[str]]:
    """Return each step once, with its lanes. If the gate runs, the other lanes leave out the tests of its tier."""
    steps: dict[str, list[str]] = {}
    for name, lane in lanes.items():
        for step in lane.steps:
            steps.setdefault(skip_gate_tier(step) if GATE in lanes else step, []).append(name)
    return steps


def skip_gate_tier(step: str) -> str:
    # The fast tests are repeated, because the gate runs them without root and without the development tools.
    if "test-paths" not in step.split():
        return step
    marks = " and ".join(filter(None, [read_variable(step, "MARKS"), "not gate"]))
    return shlex.join([*(word for word in shlex.split(step) if not word.startswith("MARKS=")), f"MARKS={marks}"])


def print_plan(lanes: Mapping[str, Lane], reasons: Mapping[str, str]) -> None:
    for name, lane in lanes.items():
        time = "not measured" if lane.seconds is None else f"{lane.seconds / 60:.1f} min"
        print(f"{name:<13}{time:>12}  {reasons[name]}".rstrip())
    known = [lane.seconds for lane in lanes.values() if lane.seconds is not None]
    if known:
        rest = f", plus {len(lanes) - len(known)} not measured" if len(known) < len(lanes) else ""
        print(f"{'together':<13}{sum(known) / 60:>8.1f} min  on two cores{rest}")


def main(arguments: Sequence[str] | None = None) -> None:
    lanes = read_lanes()
    parser = argparse.ArgumentParser(prog=".ci/run", epilog=f"lanes: {' '.join(lanes)}")
    about = "a lane; 'changed' for the gate and the lanes that your change needs; or 'all' (default: gate)"
    parser.add_argument("names", nargs="*", metavar="LANE", default=[GATE], help=about)
    parser.add_argument("--list", action="store_true", help="print the lanes and their times, and run nothing")
    parser.add_argument("--into", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args(arguments)
    reasons: dict[str, str] = {}
    for name in options.names:
        if name == "changed":
            reasons |= select_changed(lanes)
        elif name == "all":
            reasons |= dict.fromkeys(lanes, "")
        elif name in lanes:
            reasons.setdefault(name, "")
        else:
            parser.error(f"unknown lane {name!r}: use 'changed', 'all', or any of: {' '.join(lanes)}")
    chosen = {name: lane for name, lane in lanes.items() if name in reasons}
    print_plan(chosen, reasons)
    if not options.list:
        needs = {group for lane in chosen.values() for group in lane.needs}
        (options.into / "needs").write_text(" ".join(sorted(needs)))
        rows = (f"{','.join(names)} {step}\n" for step, names in plan_steps(chosen).items())
        (options.into / "steps").write_text("".join(rows))


if __name__ == "__main__":
    main()
