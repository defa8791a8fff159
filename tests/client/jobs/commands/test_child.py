"""Programs of other people: nothing of them is left, whatever they start and whoever dies."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import tenure
from tenure._jobs.commands import child, guard
from tenure._jobs.commands.child import GuardedChild, NotStarted

from tests.support.processes import alive
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[4]
# What a program may leave at work. All of it writes its own id to the file "pids".
WORK = {
    "work": "#!/bin/sh\necho $$ >> pids; exec sleep 600",
    "deaf": "#!/bin/sh\ntrap '' TERM; echo $$ >> pids; while :; do sleep 0.05; done",
    "stopped": "#!/bin/sh\necho $$ >> pids; kill -STOP $$",
    # Its cleanup runs a command of its own, which lasts until the test creates the file "go".
    "tidy": "#!/bin/sh\ntrap './cleanup; exit' TERM; echo $$ >> pids; while :; do sleep 0.05; done",
    "abandons": "#!/bin/sh\ntrap './work & while [ $(wc -l < pids) = 1 ]; do sleep 0.05; done; exit' TERM\n"
    "echo $$ >> pids; while :; do sleep 0.05; done",
    "cleanup": "#!/bin/sh\necho $$ >> pids; while [ ! -e go ]; do sleep 0.05; done; touch clean",
}
LEFT = {
    "background": "./work &",
    "grandchild": "sh -c './work & wait' &",
    "session of its own": "setsid ./work &",
    "daemon": "setsid sh -c 'setsid ./work &' &",
    "deaf": "./deaf &",
    "stopped": "./stopped &",
}
WRITTEN = "while [ ! -s pids ]; do sleep 0.01; done;"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for name, script in WORK.items():
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    return tmp_path


def safe() -> float:
    return tenure.now() + 600


def start_child(script: str, safe_until: Callable[[], float] = safe, *, keep_background: bool = False) -> GuardedChild:
    return GuardedChild(["/bin/sh", "-c", script], {}, safe_until, keep_background=keep_background)


def there(name: str) -> bool:
    return Path(name).exists()


def written() -> list[int]:
    pids = Path("pids")
    return [int(pid) for pid in pids.read_text().split()] if pids.exists() else []


@pytest.fixture
def none_left() -> Iterator[None]:
    """For a test that leaves something at work on purpose."""
    yield
    for pid in filter(alive, written()):
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("status", [0, 1])
@pytest.mark.parametrize("left", LEFT)
async def test_program_finishes_when_all_descendants_have_exited(left: str, status: int) -> None:
    async with start_child(f"{LEFT[left]} {WRITTEN} exit {status}") as program:
        assert await program.wait() == status
        await program.wait_descendants()
        assert written()
        assert not any(map(alive, written()))
        assert any(each.startswith(f"{written()[0]} ") for each in program.left), program.left


async def test_process_group_is_killed_where_tree_tracking_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on macOS."""
    monkeypatch.setattr(child, "WHOLE_TREE", False)
    async with start_child(f"{LEFT['background']} {WRITTEN} exit 3") as program:
        assert await program.wait() == 3
        await program.wait_descendants()
        await eventually(lambda: not any(map(alive, written())))
        assert program.left == [f"-{program.pid} its process group"]


@pytest.mark.usefixtures("none_left")
async def test_keep_background_leaves_daemon_running() -> None:
    async with start_child(f"{LEFT['daemon']} {WRITTEN} exit 0", keep_background=True) as program:
        assert await program.wait() == 0
        await program.wait_descendants()
    assert all(map(alive, written()))


async def test_stop_also_kills_kept_background_processes() -> None:
    async with start_child(f"{LEFT['daemon']} {WRITTEN} touch ready; sleep 600", keep_background=True) as program:
        await eventually(lambda: there("ready"))
        program.stop(60)
        await program.wait_descendants()
        assert not any(map(alive, written()))


HYDRA = """
import os
os.setsid()
for generation in range(30_000):
    if generation == 10:
        open("pids", "w").write("0")
    if os.fork():
        os._exit(0)
open("survived", "w")
"""


async def test_rapidly_forking_descendants_are_killed() -> None:
    """No process lives long enough to be found and killed by its id."""
    async with start_child(f"{sys.executable} -S -c '{HYDRA}' & {WRITTEN} exit 0") as program:
        assert await program.wait() == 0
        await program.wait_descendants()
        await program.wait_until_gone()
    assert not there("survived")


@pytest.mark.parametrize("tidy", ["setsid ./tidy", "./tidy"])
async def test_descendants_get_full_grace_period_after_stop(tidy: str, here: Path) -> None:
    """The shell exits at once. The commands that its child runs to clean up receive no SIGTERM."""
    async with start_child(f"{tidy}; true") as program:
        await eventually(written)
        program.stop(60)
        await program.wait()
        await eventually(lambda: len(written()) == 2)
        for _ in range(2):  # the guard scans the processes after each order, so one whole scan has seen the cleanup
            program.stop(60)
            await eventually(lambda: not unread(program))
        (here / "go").touch()
        await program.wait_descendants()
    assert there("clean")


async def test_process_orphaned_during_cleanup_receives_sigterm() -> None:
    async with start_child("setsid ./abandons; true") as program:
        await eventually(written)
        program.stop(600)
        await eventually(lambda: len(written()) == 2 and not any(map(alive, written())))


async def test_leaving_block_kills_child_despite_repeated_cancellation() -> None:
    async def leave() -> None:
        async with start_child(f"{LEFT['deaf']} ./work"):
            await eventually(lambda: len(written()) == 2)
            raise RuntimeError

    leaving = asyncio.ensure_future(leave())
    await eventually(lambda: len(written()) == 2)
    while not leaving.done():
        leaving.cancel()
        await asyncio.sleep(0)
    assert not any(map(alive, written()))


async def test_process_is_killed_at_deadline() -> None:
    until = safe()
    async with start_child(f"{LEFT['session of its own']} ./work", lambda: until) as program:
        await eventually(lambda: len(written()) == 2)
        until = tenure.now()
        assert await program.wait() == -signal.SIGKILL
        await program.wait_descendants()
        assert not any(map(alive, written()))


@pytest.mark.parametrize("advanced_s", [0, 86_400])
async def test_process_does_not_start_after_deadline(monkeypatch: pytest.MonkeyPatch, advanced_s: int) -> None:
    monkeypatch.setattr("tenure._base.clock._moved", advanced_s)  # as after a fake cluster's advance()
    async with start_child("touch begun", lambda: tenure.now() - 1) as program:
        with pytest.raises(NotStarted, match="time was over"):
            await program.wait()
    assert not there("begun")


async def test_resumed_guard_process_honours_extended_deadline(here: Path) -> None:
    """The guard is paused until the time that it knew of has passed, and a later one has arrived."""
    until = safe()
    go = here / "go"
    async with start_child("touch begun; while [ ! -e go ]; do sleep 0.05; done", lambda: until) as program:
        await eventually(lambda: there("begun"))
        until = short = tenure.now() + 3
        await eventually(lambda: program.sent_deadline == short and not unread(program))
        os.kill(program.guard_pid, signal.SIGSTOP)
        until = safe()
        await eventually(lambda: program.sent_deadline == until and tenure.now() > short)
        os.kill(program.guard_pid, signal.SIGCONT)
        await eventually(lambda: not unread(program))
        go.touch()
        assert await program.wait() == 0


def unread(program: GuardedChild) -> int:
    """Bytes of orders that the guard has not read."""
    return int(struct.unpack("i", fcntl.ioctl(program.commands, termios.FIONREAD, bytes(4)))[0])


async def test_killing_the_guard_kills_the_process() -> None:
    async with start_child(f"{LEFT['background']} ./work") as program:
        await eventually(lambda: len(written()) == 2)
        os.kill(program.guard_pid, signal.SIGKILL)
        assert await program.wait() == -signal.SIGKILL
        await program.wait_descendants()
        await eventually(lambda: not any(map(alive, written())))


async def test_a_guard_that_hangs_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child, "GUARD_SLACK_S", 0.0)
    monkeypatch.setattr(guard, "STUCK_S", 0.1)
    async with start_child("./work") as program:
        await eventually(written)
        os.kill(program.guard_pid, signal.SIGSTOP)
        program.stop(0)
        await program.wait_descendants()
        await eventually(lambda: not any(map(alive, written())))


async def test_guard_that_dies_right_after_its_fork_leaves_no_descendant(monkeypatch, here) -> None:
    (here / "frozen.py").write_text(
        "import os, runpy, signal\n"
        "os.register_at_fork(after_in_parent=lambda: os.kill(os.getpid(), signal.SIGSTOP))\n"
        f"runpy.run_path({child.GUARD_SCRIPT!r}, run_name='__main__')"
    )
    monkeypatch.setattr(child, "GUARD_SCRIPT", "frozen.py")
    async with start_child("./work & wait") as program:
        await eventually(written)
        os.kill(program.guard_pid, signal.SIGKILL)
        await program.wait_descendants()
        await eventually(lambda: not any(map(alive, written())))


OWNER = """
import asyncio, os, sys
from tenure._jobs.commands.child import GuardedChild
async def main():
    GuardedChild.adopt_orphans()
    async with GuardedChild(
        ["/bin/sh", "-c", sys.argv[1]], {}, lambda: float("inf"), directory=sys.argv[2], with_terminal=bool(sys.argv[3])
    ) as it:
        print(it.guard_pid, flush=True)
        await it.wait_descendants()
asyncio.run(main())
"""


@pytest.mark.parametrize("with_terminal", ["", "with a terminal"])
@pytest.mark.parametrize("who", ["owner", "guard"])
@pytest.mark.parametrize("left", LEFT)
def test_children_die_when_owner_or_guard_process_is_killed(
    here: Path, who: str, left: str, with_terminal: str
) -> None:
    folder = here / "folder"
    (folder / "more").mkdir(parents=True)
    script = f"{LEFT[left]} ./work"
    command = [sys.executable, "-c", OWNER, script, str(folder), with_terminal]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    # The owner gets its own process group, as it would from a shell. With a terminal, the program's exit can orphan
    # that group, and the kernel would then send SIGHUP to the processes that other tests have suspended in it.
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, process_group=0) as owner:
        assert owner.stdout is not None
        guard_pid = int(owner.stdout.readline())
        wait_until(lambda: len(written()) == 2, 30)
        os.kill(guard_pid if who == "guard" else owner.pid, signal.SIGKILL)
        owner.wait(30)
    wait_until(lambda: not any(map(alive, [*written(), guard_pid])))
    assert who == "guard" or not folder.exists()


async def test_death_by_signal_is_reported_as_signal() -> None:
    """SIGPIPE, too, which Python ignores."""
    async with start_child("kill -PIPE $$; exit 0") as program:
        assert await program.wait() == -signal.SIGPIPE


@pytest.mark.parametrize(("content", "status", "said"), [("exit 9", 9, ""), ("#!/no/such/shell", 127, "No such file")])
async def test_executable_file_is_run_like_in_a_shell(here: Path, content: str, status: int, said: str) -> None:
    program = here / "program"
    words = here / "words"
    program.write_text(content)
    program.chmod(0o755)
    with words.open("wb") as stderr:
        async with GuardedChild([str(program)], {}, safe, stderr=stderr.fileno()) as started:
            assert await started.wait() == status
    assert said in words.read_text()


NO_KILL = """
import os
def kill(pid, number):
    raise PermissionError
os.kill = os.killpg = kill
exec(open({guarded!r}).read())
"""


async def test_unkillable_process_is_reported(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As with what sudo has started."""
    powerless = here / "powerless.py"
    powerless.write_text(NO_KILL.format(guarded=child.GUARD_SCRIPT))
    monkeypatch.setattr(child, "GUARD_SCRIPT", str(powerless))
    async with start_child(f"{LEFT['session of its own']} {WRITTEN} exit 0") as program:
        assert await program.wait() == 0
        await program.wait_descendants()
        assert program.stuck == [f"{written()[0]} sleep 600"]
        os.kill(written()[0], signal.SIGKILL)
        await program.wait_until_gone()


NO_FORK = """
import os
def fork():
    raise BlockingIOError(11, os.strerror(11))
os.fork = fork
exec(open({guarded!r}).read())
"""


async def test_failed_fork_of_command_raises_not_started(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    crowded = here / "crowded.py"
    crowded.write_text(NO_FORK.format(guarded=child.GUARD_SCRIPT))
    monkeypatch.setattr(child, "GUARD_SCRIPT", str(crowded))
    async with start_child("touch begun") as program:
        with pytest.raises(NotStarted, match="Resource temporarily unavailable"):
            await program.wait()
    assert not there("begun")


async def test_command_does_not_start_if_guard_cannot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/no/such/python")
    with pytest.raises(NotStarted, match="/no/such/python: No such file"):
        start_child("touch begun")
    assert not there("begun")
