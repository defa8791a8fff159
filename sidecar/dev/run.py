"""``tenure dev``: runs a development cluster until the user stops it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import sys
import termios
import tty
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console
from rich.live import Live
from rich.segment import Segments

from sidecar.dev import view
from sidecar.dev.cluster import NODES, REPLICA_STOP_S, DevCluster
from sidecar.dev.control import Controller, ControlServer
from sidecar.dev.dashboard import announce_dashboard
from sidecar.dev.errors import DevError
from sidecar.dev.observer import Observed, Observer
from sidecar.dev.state_dir import StateDir
from sidecar.stop_signals import StopSignals
from sidecar.text import display

FRAME_S = 0.25


@dataclass(frozen=True)
class Options:
    state: Path
    examples: Path | None  # The examples directory, or None to run only sidecars.
    keep: bool = False
    plain: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)  # Environment variables for all sidecars.
    hint: str = ""  # How to connect to the cluster. Shown in the title of the live view.
    command: Sequence[str] = ()  # The user's own agent, which runs beside each sidecar.


@dataclass
class RunningCluster:
    """A started cluster, with the objects that observe and control it."""

    folder: StateDir
    cluster: DevCluster
    observer: Observer
    controller: Controller


@contextlib.asynccontextmanager
async def running(options: Options) -> AsyncIterator[RunningCluster]:
    """Run a cluster for the duration of the ``async with`` block.

    Its files are removed afterwards, unless ``keep`` is set or all nodes failed.
    """
    folder = StateDir(options.state, NODES)
    folder.open(keep=options.keep)
    keep = options.keep
    seen = Observed()
    try:
        cluster = DevCluster(folder, options.examples, seen.note, options.settings, options.command)
        observer = Observer(cluster, seen)
        controller = Controller(cluster, observer)
        control = ControlServer(controller, str(folder.control_socket))
        # This placeholder lets the cleanup cancel ``announcement`` even if the start fails.
        announcement: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            await cluster.start()
            observer.start()
            await control.start()
            announcement = asyncio.create_task(announce_dashboard(cluster, seen))
            yield RunningCluster(folder, cluster, observer, controller)
            keep = keep or bool(cluster.failure())
        finally:
            announcement.cancel()
            await control.stop()
            await observer.stop()
            await cluster.stop()
    finally:
        folder.close(keep=keep)


async def run(options: Options) -> int:
    """Run the cluster until Ctrl-C, SIGTERM, SIGHUP or the key q. Return the exit status."""
    stop = asyncio.Event()
    dev: RunningCluster | None = None

    def on_request(number: signal.Signals) -> None:
        if dev is not None and stop.is_set() and number == signal.SIGINT:
            dev.cluster.abort()
        stop.set()

    console = Console()
    is_interactive = console.is_terminal and sys.stdin.isatty() and not options.plain
    with StopSignals((signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT), on_request):
        async with running(options) as dev:
            async with handling_keys(dev, stop) if is_interactive else contextlib.nullcontext():
                if is_interactive and not options.command:
                    await show_screen(dev, console, stop, options.hint)
                else:
                    await show_lines(dev, console, stop, with_footer=is_interactive)
            failure = dev.cluster.failure()
            print_line(console, "stopping: agents release their leases, then the nodes shut down")
            if options.command:
                await stop_replicas(dev.cluster, console)
    if failure:
        raise DevError(f"{failure}\nThe logs are in {dev.folder.root / 'logs'}.")
    left = f"the data is kept in {dev.folder.root}" if options.keep else "all data was removed"
    print_line(console, f"stopped; {left}")
    return 0


async def show_lines(dev: RunningCluster, console: Console, stop: asyncio.Event, *, with_footer: bool) -> None:
    """Print the replicas' output and the cluster's changes as lines."""
    lines = view.PlainView()
    agents = " and three agents" if dev.cluster.agents else ""
    print_line(console, f"three sidecars{agents}, state in {dev.folder.root}; Ctrl-C stops them all")
    if not dev.cluster.replicas:
        print_line(console, f"in another terminal: {export('TENURE_ADDRESS', dev.cluster.addresses)}")
    elif not with_footer:
        print_line(console, "to kill the agent that leads, run 'tenure dev kill elected' in another terminal")
    footer = Live(console=console, auto_refresh=False, transient=True, redirect_stderr=False)
    with footer if with_footer else contextlib.nullcontext():
        while not stop.is_set() and not dev.cluster.failure():
            dev.observer.raise_if_failed()
            print_output(dev.cluster, console)
            for line in lines.updates(dev.cluster, dev.observer.seen):
                print_line(console, line)
            if with_footer:
                footer.update(view.status_footer(dev.cluster, dev.observer.seen, console.width), refresh=True)
            await wait_for(stop, FRAME_S)


async def stop_replicas(cluster: DevCluster, console: Console) -> None:
    """Stop the replicas, and show their last output."""
    print_line(console, f"agents that still run after {REPLICA_STOP_S:g} s are killed; Ctrl-C kills them now")
    cluster.mesh.heal()
    stopping = asyncio.create_task(cluster.stop_agents())
    while not stopping.done():
        await asyncio.wait([stopping], timeout=FRAME_S)
        print_output(cluster, console)
    await stopping


def print_output(cluster: DevCluster, console: Console) -> None:
    if segments := list(view.take_output(cluster)):
        console.print(Segments(segments), crop=False)


def export(name: str, value: str) -> str:
    """Return a shell command that exports the variable."""
    return f"export {name}={shlex.quote(value)}"


def print_line(console: Console, line: str) -> None:
    """Print one line without wrapping, and flush it."""
    console.print(display.one_line(line), highlight=False, markup=False, soft_wrap=True)
    console.file.flush()


async def show_screen(dev: RunningCluster, console: Console, stop: asyncio.Event, hint: str) -> None:
    """Show the live view."""
    with Live(console=console, screen=True, auto_refresh=False, redirect_stderr=False) as live:
        while not stop.is_set() and not dev.cluster.failure():
            dev.observer.raise_if_failed()
            live.update(view.screen(dev.cluster, dev.observer.seen, console.size, hint), refresh=True)
            await wait_for(stop, FRAME_S)


@contextlib.asynccontextmanager
async def handling_keys(dev: RunningCluster, stop: asyncio.Event) -> AsyncIterator[None]:
    """Execute the command of each key that is pressed during the ``async with`` block."""
    actions = _actions_by_key(dev)
    tasks: set[asyncio.Task[None]] = set()

    async def act(key: str) -> None:
        try:
            await actions[key]()
        except DevError as error:
            dev.observer.seen.note(str(error))

    def on_key(key: str) -> None:
        # "\x03" is Ctrl-C.
        if key in ("q", "\x03"):
            stop.set()
        elif key == "j":
            dev.observer.seen.choose_next()
        elif key in actions:
            task = asyncio.get_running_loop().create_task(act(key))
            tasks.add(task)
            task.add_done_callback(tasks.discard)

    with keyboard(on_key):
        yield
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _actions_by_key(dev: RunningCluster) -> dict[str, Callable[[], Awaitable[str]]]:
    return {
        "k": lambda: dev.controller.kill("leader"),
        "l": lambda: dev.controller.kill("elected"),
        "h": lambda: dev.controller.kill("holder"),
        "p": lambda: dev.controller.partition("leader", one_way=False),
        "e": dev.controller.heal,
        "r": lambda: dev.controller.restart("all"),
        "t": dev.controller.trigger,
        "u": lambda: dev.controller.switch("pause"),
        "x": lambda: dev.controller.switch("kill"),
        "c": dev.controller.resume,
    }


@contextlib.contextmanager
def keyboard(on_key: Callable[[str], None]) -> Iterator[None]:
    """Pass each key to ``on_key`` without waiting for Enter, and restore the terminal afterwards."""
    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)
    loop = asyncio.get_running_loop()
    tty.setcbreak(descriptor)

    def readable() -> None:
        keys = ""
        with contextlib.suppress(OSError):
            keys = os.read(descriptor, 64).decode(errors="replace")
        if not keys:  # End of input means that the terminal has closed, so quit.
            keys = "q"
        for key in keys:
            on_key(key)

    loop.add_reader(descriptor, readable)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        with contextlib.suppress(termios.error):  # The terminal has closed.
            termios.tcsetattr(descriptor, termios.TCSANOW, before)


async def wait_for(stop: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(stop.wait(), timeout_s)
