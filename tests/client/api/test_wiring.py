"""Each part of the client works without the later ones, and attaches when it is first needed."""

import ast
import asyncio
import inspect
import json
import os
import pkgutil
import shutil
import subprocess
import sys
import typing
from pathlib import Path

import pytest
import tenure
from tenure._api import wiring
from tenure._api.run import state_of

from tests.client.sidecar_helpers import options
from tests.support.waiting import eventually

PACKAGE = Path(tenure.__file__).parent
PARTS = ["_election", "_jobs", "_inspection", "_durable", "_models"]
PUBLIC_MODULES = ["frameworks", "metering", "postgres", "providers", "redis", "temporal", "testing", "v1", "version"]
# 0.6 times what a leader loaded in release 0.5.0. That figure left the stubs out, and this limit includes them.
LEADER_LINES_MAX = 20_800


def run_program(program, address, name, root=PACKAGE.parent):
    command = [sys.executable, str(Path(__file__).with_name("parts.py")), program, address, name]
    environment = {**os.environ, "PYTHONPATH": str(root)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == (143 if program == "shutdown_by_signal" else 0), done.stderr
    found = json.loads(done.stdout)
    found["parts"] = {Path(file).relative_to(root / "tenure").parts[0] for file in found["lines"]} & set(PARTS)
    return found


def copy_without(folder, first_deleted):
    shutil.copytree(PACKAGE, folder / "tenure")
    for part in PARTS[PARTS.index(first_deleted) :]:
        shutil.rmtree(folder / "tenure" / part)
    return folder


@pytest.mark.gate
@pytest.mark.process
@pytest.mark.parametrize(
    ("program", "first_deleted", "expected"),
    [
        ("lease", "_election", [True]),
        ("leaders", "_jobs", ["stopped"] * 2),
        ("plain_job", "_inspection", [[{"order": 7}, 2, "half"]]),
    ],
)
def test_part_works_with_later_parts_deleted(address, folder, program, first_deleted, expected):
    assert run_program(program, address, program, copy_without(folder, first_deleted))["result"] == expected


@pytest.mark.gate
@pytest.mark.process
def test_leader_loads_only_election(address):
    found = run_program("leaders", address, "footprint")
    assert found["parts"] == {"_election"}
    assert sum(found["lines"].values()) <= LEADER_LINES_MAX
    assert found["late"] == []


@pytest.mark.process
@pytest.mark.parametrize("how", ["signal", "lifespan", "exit"])
def test_shutdown_imports_nothing(address, how):
    found = run_program(f"shutdown_by_{how}", address, how)
    assert found["result"] == ["stopped"] * 3
    assert found["parts"] == {"_election", "_jobs"}
    assert found["late"] == []


@pytest.mark.gate
@pytest.mark.process
def test_calls_first_imported_in_threads_replay_without_models(address, folder):
    first, second = run_program("first_use_in_threads", address, "threads", copy_without(folder, "_models"))["result"]
    assert (first[0], second[0]) == (False, True)
    assert first[1] == second[1]


@pytest.mark.gate
@pytest.mark.process
async def test_recorded_path_is_checked_without_any_call(address, client):
    """The first replica is handed over between two effects, and the next one's handler makes neither."""

    @tenure.effect
    async def send(to):
        pass

    async def handler(run):
        await send("ann")
        client.stop_work()
        state_of(run).stopping.wants_hand_over = True
        await send("bob")

    await client.apply_job("path", **options())
    client.job("path")(handler)
    await client.trigger_job("path")
    await client.work()

    found = await asyncio.to_thread(run_program, "no_effect", address, "path")
    assert found["parts"] == {"_jobs", "_inspection", "_durable"}
    assert found["late"] == []
    assert len(await client.occurrences("path", held_only=True)) == 1


@pytest.mark.process
async def test_shutdown_hands_back_run_that_needs_loading(address, monkeypatch):
    """The cluster assigns two runs before it learns of the shutdown. Only the second has all its code loaded."""
    monkeypatch.setattr(wiring, "is_ready", lambda message: message.attempt > 1)
    attempts = []
    async with tenure.connect(address) as client:
        await client.apply_job("late", **options(attempts_max=1))
        client.job("late")(lambda run: attempts.append(run.attempt))
        working = asyncio.create_task(client.work())
        await eventually(lambda: client._state.worker._announced)
        client._state.serving.slots = 0
        await client.wait_for_result(await client.trigger_job("late"))
        client.stop_work()
        await working
    assert attempts == [2]


@pytest.mark.process
def test_first_step_in_a_shutdown_imports_nothing(address):
    found = run_program("first_step_in_shutdown", address, "first-step")
    assert (found["result"], found["late"]) == ([3], [])


def test_lazy_names_equal_the_imports_for_type_checkers():
    source = ast.parse((PACKAGE / "__init__.py").read_text())
    (block,) = [each for each in source.body if isinstance(each, ast.If) and ast.unparse(each.test) == "TYPE_CHECKING"]
    # Type checkers export an import only if it has the form `name as name`.
    typed = {(line.module, each.name, each.asname) for line in block.body for each in line.names}
    lazy = {(f"tenure.{module}", name, name) for name, module in tenure._HOMES.items()}
    assert typed == lazy | {("tenure", "providers", "providers")}
    assert tenure.__all__ == sorted(name for _, name, _ in lazy)
    assert not [name for name in tenure.__all__ if not hasattr(tenure, name)]


def test_steps_and_effects_have_only_the_decorators():
    assert not hasattr(tenure, "once")
    for run in (tenure.Run, tenure.SyncRun):
        assert not hasattr(run, "step")
        assert not hasattr(run, "once")


def test_top_of_the_package_holds_only_its_parts():
    found = {module.name for module in pkgutil.iter_modules([str(PACKAGE)])}
    assert found == {"__main__", "_api", "_base", "_session", *PARTS, *PUBLIC_MODULES}


@pytest.mark.parametrize("name", ["Agent", "Client", "SyncClient", "Run", "SyncRun"])
def test_annotations_of_public_methods_resolve(name):
    methods = inspect.getmembers(getattr(tenure, name), inspect.isfunction)
    returned = [typing.get_type_hints(method).get("return") for _, method in methods]
    assert any(kind in returned for kind in (tenure.Limit, tenure.SyncLimit, tenure.Reservation))
