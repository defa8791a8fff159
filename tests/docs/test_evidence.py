"""A lane runs every check that promises.yaml or an ``elsewhere`` comment cites."""

import functools
import os
import shlex
import subprocess
from pathlib import Path

import pytest

from chaos.live.scenario import built_in
from scripts.lanes import names_test, read_lanes, read_variable
from scripts.source_files import ROOT, list_source_files
from tests.docs.page import parts
from tests.docs.reader import ELSEWHERE
from tests.docs.test_promises import PROMISES

pytestmark = pytest.mark.gate

LANES = read_lanes()
STEPS = [step for lane in LANES.values() for step in lane.steps]


@functools.cache
def expand_steps() -> str:
    """Return the shell commands behind the steps that call make."""
    commands = [[*shlex.split(step), "--dry-run"] for step in set(STEPS) if step.startswith("make ")]
    environment = {"PATH": os.environ["PATH"]}
    return "".join(subprocess.check_output(each, cwd=ROOT, env=environment, text=True) for each in commands)


def list_scenarios(command: str) -> set[tuple[str, bool]]:
    """Return each scenario that a ``make chaos`` runs, and whether it runs with its mutant."""
    words = read_variable(command, "CHAOS").split()
    names = {name for name, path in built_in().items() if path.parent.name in words}
    names |= set(words) - {path.parent.name for path in built_in().values()} - {"--mistakes"}
    return {(name, "--mistakes" in words) for name in names}


SCENARIOS = set().union(*map(list_scenarios, STEPS))


def is_file_run(name: str) -> bool:
    path = Path(name)
    if not (ROOT / path).is_file():
        return False
    if path.is_relative_to("chaos/live/scenarios"):
        return (path.stem, False) in SCENARIOS
    if path.is_relative_to("chaos/live/overload"):
        return ("overload", False) in SCENARIOS
    if path.match("clients/typescript/test/*.test.ts"):
        return "&& npm test\n" in expand_steps()
    if path.match("test_*.py"):
        return any(names_test(step, name) for step in STEPS)
    return name in expand_steps().split()


def is_command_run(line: str) -> bool:
    match shlex.split(line, comments=True):
        case ["bash", ".ci/run", *names]:
            return set(names) <= {*LANES, "all", "changed", "--list"}
        case ["make", "chaos", variable] if variable.startswith("CHAOS="):
            return list_scenarios(shlex.quote(variable)) <= SCENARIOS
        case ["make", *words] if words:
            return any(set(words) <= set(shlex.split(step)) for step in STEPS)
    return False


def find_unrun(page: Path) -> list[str]:
    """Return what a page cites in vain. A block that cites ``.ci/run`` claims that a lane runs each of its lines."""
    unrun = []
    cited = ""
    for part in parts(page):
        if part.kind == "elsewhere":
            cited = part.text
        elif part.is_block:
            if cited == ".ci/run":
                unrun += [line for line in part.text.splitlines() if not is_command_run(line)]
            elif cited and cited not in ELSEWHERE and not is_file_run(cited):
                unrun.append(cited)
            cited = ""
    return unrun


def test_lanes_run_the_evidence_of_every_promise() -> None:
    tests = [test for entries in PROMISES.values() for entry in entries for test in entry.get("tests", ())]
    assert [name for name in sorted({test.partition("::")[0] for test in tests}) if not is_file_run(name)] == []


def test_lanes_run_what_the_pages_cite() -> None:
    pages = [path for path in list_source_files() if path.suffix == ".md"]
    assert [f"{page.relative_to(ROOT)}: {each}" for page in pages for each in find_unrun(page)] == []


@pytest.mark.parametrize(
    ("cited", "command"),
    [
        (".ci/run", "make chaos CHAOS=exploratory"),
        (".ci/run", "make chaos CHAOS='election --mistakes'"),
        (".ci/run", "make sim SEEDS=0-999"),
        (".ci/run", "python -m chaos sim --seeds 0-999"),
        (".ci/run", "bash .ci/run gone"),
        ("Makefile", "make mutation-testing"),
        ("chaos/live/scenarios/exploratory/steady.yaml", "true"),
        ("scripts/relays.py", "true"),
        ("tests/core/job_world.py", "true"),
        ("tests/core/test_gone.py", "true"),
    ],
)
def test_check_that_no_lane_runs_is_found(tmp_path: Path, cited: str, command: str) -> None:
    (tmp_path / "page.md").write_text(f"<!-- elsewhere: {cited} -->\n```sh\n{command}\n```\n")
    assert len(find_unrun(tmp_path / "page.md")) == 1
