"""The client's patches to its host process, and the switch for each of them."""

from __future__ import annotations

import ast
import asyncio
import contextvars
import multiprocessing
import os
import queue
import re
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from types import ModuleType

import pytest
from tenure._base.runtime import host_process, stalls
from tenure._base.runtime.host_process import forked_child, techniques
from tenure._base.runtime.mailbox import Mailbox
from tenure._base.runtime.spawned import SpawnTracker

from tests.support.waiting import wait_until

PATCHED = """
import threading
from concurrent.futures import ThreadPoolExecutor
start, submit = threading.Thread.start, ThreadPoolExecutor.submit
from tenure._base.runtime.spawned import SpawnTracker
SpawnTracker()
print(threading.Thread.start is not start, ThreadPoolExecutor.submit is not submit)
"""
COLLECTS_DURING_INSPECTION = """
import gc, threading
from tenure._base.runtime.host_process.waits import thread_states
for _ in range(50):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
gc.collect()
garbage = [threading.local()]
garbage.append(garbage)
del garbage
gc.set_threshold(gc.get_count()[0] + 25)  # The objects for the threads' frames cross this threshold.
thread_states({1})
assert gc.isenabled()
gc.disable()
thread_states({1})
assert not gc.isenabled()
"""


@pytest.mark.process
def test_inspection_does_not_deadlock_with_the_collector() -> None:
    assert subprocess.run([sys.executable, "-c", COLLECTS_DURING_INSPECTION], timeout=60, check=False).returncode == 0


def test_only_one_package_patches_the_host_process() -> None:
    intrusive = re.compile(r"\bctypes\b|_current_frames|get_referents|os\._exit|\.submit = |\.start = ")
    files = Path(host_process.__file__).parents[3].rglob("*.py")
    found = {path for path in files if intrusive.search(path.read_text())}
    inside = set(Path(host_process.__file__).parent.glob("*.py"))
    assert found & inside
    assert [path.name for path in found - inside] == ["guard.py"]  # the guard is a program with its own process
    guard = ast.parse((Path(host_process.__file__).parents[3] / "_jobs/commands/guard.py").read_text())
    functions = [each for each in ast.walk(guard) if isinstance(each, ast.FunctionDef)]
    assert {each.name for each in functions if intrusive.search(ast.unparse(each))} == {"adopt_orphans", "fork_program"}


@pytest.mark.gate
def test_client_never_makes_its_host_adopt_orphans() -> None:
    """This is the guard's one function that changes the calling process, and only the CLI may ask for it."""
    files = Path(host_process.__file__).parents[3].rglob("*.py")
    calls = [(path.name, call) for path in files for call in re.findall(r"(\w+)\.adopt_orphans\(", path.read_text())]
    assert calls == [("child.py", "guard")]


@pytest.mark.process
@pytest.mark.parametrize(("setting", "wrapped"), [("", True), ("exit, executors", False), ("all", False)])
def test_executor_submit_is_patched_only_if_enabled(setting: str, wrapped: bool) -> None:
    environment = os.environ | {techniques.VARIABLE: setting}
    printed = subprocess.check_output([sys.executable, "-c", PATCHED], env=environment, text=True)
    assert printed == f"False {wrapped}\n"


def test_misspelled_patch_name_is_reported(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv(techniques.VARIABLE, "exit,executor,requests")
    assert techniques.enabled("executors") and not techniques.enabled("exit")
    assert "ignoring executor, requests, which cannot be turned off. Use all, or any of executors" in caplog.text


def test_a_call_in_a_process_pool_is_tracked() -> None:
    started = SpawnTracker()
    context = contextvars.Context()
    started.enter(context)
    ours, theirs = multiprocessing.Pipe()
    with ours, theirs, ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        context.run(pool.submit, theirs.recv)
        running = started.calls()
        ours.send("finish")
    assert (running, started.calls()) == (["_ConnectionBase.recv"], [])


class WorkerThread(threading.Thread):
    """Has the shape of anyio's worker, and like anyio 3 it keeps the last context while it is idle."""

    __module__ = "anyio._backends._asyncio"

    def __init__(self) -> None:
        super().__init__(name="AnyIO worker thread", daemon=True)
        self.calls: queue.Queue[tuple[contextvars.Context, Callable[[], object]] | None] = queue.Queue()

    def run(self) -> None:
        while item := self.calls.get():
            context, function = item
            context.run(function)


def test_an_anyio_call_is_tracked_while_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "anyio", sys.modules.get("anyio") or ModuleType("anyio"))
    started = SpawnTracker()
    context = contextvars.Context()
    finish = threading.Event()
    worker = WorkerThread()
    started.enter(context)
    worker.start()
    worker.calls.put((context, finish.wait))
    wait_until(lambda: started.calls() == ["AnyIO worker thread"])
    assert SpawnTracker().calls() == []
    with monkeypatch.context() as patched:
        patched.setenv(techniques.VARIABLE, "inspection")
        assert started.calls() == []
    finish.set()
    wait_until(lambda: not started.calls())
    worker.calls.put(None)
    worker.join()


@pytest.mark.parametrize(("setting", "named"), [("", True), ("inspection", False)])
async def test_the_warning_about_a_blocked_loop_names_the_line(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, setting: str, named: bool
) -> None:
    monkeypatch.setenv(techniques.VARIABLE, setting)
    monkeypatch.setattr(stalls, "STALL_THRESHOLD_S", 0)
    stall_detector = Mailbox(asyncio.get_running_loop()).stall_detector
    for _ in range(2):  # the second check finds the first unanswered
        checker = threading.Thread(target=stall_detector.ping)
        checker.start()
        checker.join()
    stall_detector._pong()
    assert "was blocked" in caplog.text
    assert (f"({__file__}:" in caplog.text) == named


def test_inherited_objects_are_not_retained_if_fork_patches_are_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(techniques.VARIABLE, "forks")
    inherited = threading.Event()
    reference = weakref.ref(inherited)
    forked_child.detach_from_parent({}, [], [inherited])
    del inherited
    assert reference() is None
