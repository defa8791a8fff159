"""``tenure dev``: runs a development cluster until the user stops it."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console
from rich.live import Live
from rich.segment import Segments

from sidecar.dev import terminal, view
from sidecar.dev.cluster import NODES, REPLICA_STOP_S, DevCluster
from sidecar.dev.control import Controller, ControlServer
from sidecar.dev.dashboard import announce_dashboard
from sidecar.dev.errors import DevError
from sidecar.dev.keys import Keys
from sidecar.dev.observer import Observed, Observer
from sidecar.dev.state_dir import StateDir
from sidecar.host.stop_signals import StopSignals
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
    command: Sequence[str] = ()  # The user's own agent, which runs in place of the examples.
    replicas: int = len(NODES)
    # The command line that would continue with kept data, without 'dev', --keep and --state-dir.
    program: str = "tenure"
    arguments: Sequence[str] = ()


@dataclass
class RunningCluster:
    """A started cluster, with the objects that observe and control it."""

    folder: StateDir
    cluster: DevCluster
    observer: Observer
    controller: Controller
    screen: terminal.SharedScreen | None  # Set if a replica has the terminal.


@contextlib.asynccontextmanager
async def running(options: Options, console: Console) -> AsyncIterator[RunningCluster]:
    """Run a cluster for the duration of the ``async with`` block.

    Its files are removed afterwards, unless ``keep`` is set or all nodes failed.
    """
    folder = StateDir(options.state, NODES)
    folder.open(keep=options.keep)
    for line in folder.notice(options.program, options.arguments):
        print_line(console, line)
    keep = options.keep
    seen = Observed()
    screen = None
    if options.command and options.replicas == 1 and terminal.is_in_foreground():
        screen = terminal.SharedScreen(sys.stdout.buffer.write, can_erase=sys.stdout.isatty() and not options.plain)
    try:
        cluster = DevCluster(
            folder,
            options.examples,
            seen.note,
            options.settings,
            options.command,
            options.replicas,
            screen.show if screen else None,
        )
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
            yield RunningCluster(folder, cluster, observer, controller, screen)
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
        async with running(options, console) as dev:
            async with reading_input(dev, stop, with_keys=is_interactive):
                if is_interactive and not options.command:
                    await show_screen(dev, console, stop, options)
                else:
                    await show_lines(dev, console, stop, with_footer=is_interactive and not dev.screen)
            failure = dev.cluster.failure()
            if dev.screen:
                dev.screen.end_line()
            print_line(console, "stopping: agents release their leases, then the nodes shut down")
            if options.command:
                await stop_replicas(dev, console)
    if failure:
        raise DevError(f"{failure}\nThe logs are in {dev.folder.root / 'logs'}.")
    left = "all data was removed"
    if options.keep:
        left = f"the data is kept in {dev.folder.root}"
    elif kept := dev.folder.kept():
        left = f"this run's data was removed, and earlier data is kept in {kept[0]}"
    print_line(console, f"stopped; {left}")
    return 0


async def show_lines(dev: RunningCluster, console: Console, stop: asyncio.Event, *, with_footer: bool) -> None:
    """Print the replicas' output and the cluster's changes as lines."""
    lines = view.PlainView()
    count = len(dev.cluster.agents)
    agents = {0: "", 1: " and one agent", 3: " and three agents"}.get(count, f" and {count} agents")
    print_line(console, f"three sidecars{agents}, state in {dev.folder.root}; Ctrl-C stops them all")
    if not dev.cluster.replicas:
        print_line(console, f"in another terminal: {export('TENURE_ADDRESS', dev.cluster.addresses)}")
    elif dev.screen:
        print_line(console, "agent-1 has this terminal, so breakpoint() works. Press Ctrl-T before each of these keys:")
        console.print("\n".join(f"  {line}" for line in view.KEYS), highlight=False, soft_wrap=True)
    elif not with_footer:
        print_line(console, "after an edit, run 'tenure dev redeploy' in another terminal")
        print_line(console, "to kill the agent that leads, run 'tenure dev kill elected' in another terminal")
    footer = Live(console=console, auto_refresh=False, transient=True, redirect_stderr=False)
    with footer if with_footer else contextlib.nullcontext():
        while not stop.is_set() and not dev.cluster.failure():
            dev.observer.raise_if_failed()
            print_output(dev, console)
            for line in lines.updates(dev.cluster, dev.observer.seen):
                with dev.screen.above_prompt() if dev.screen else contextlib.nullcontext():
                    print_line(console, line)
            if with_footer:
                footer.update(view.status_footer(dev.cluster, dev.observer.seen, console.width), refresh=True)
            await wait_for(stop, FRAME_S)


async def stop_replicas(dev: RunningCluster, console: Console) -> None:
    """Stop the replicas, and show their last output."""
    print_line(console, f"agents that still run after {REPLICA_STOP_S:g} s are killed; Ctrl-C kills them now")
    dev.cluster.mesh.heal()
    stopping = asyncio.create_task(dev.cluster.stop_agents())
    while not stopping.done():
        await asyncio.wait([stopping], timeout=FRAME_S)
        print_output(dev, console)
    await stopping


def print_output(dev: RunningCluster, console: Console) -> None:
    if segments := list(view.take_output(dev.cluster, dev.observer.seen)):
        console.print(Segments(segments), crop=False)


def export(name: str, value: str) -> str:
    """Return a shell command that exports the variable."""
    return f"export {name}={shlex.quote(value)}"


def print_line(console: Console, line: str) -> None:
    """Print one line without wrapping, and flush it."""
    console.print(display.one_line(line), highlight=False, markup=False, soft_wrap=True)
    console.file.flush()


async def show_screen(dev: RunningCluster, console: Console, stop: asyncio.Event, options: Options) -> None:
    """Show the live view."""
    if dev.folder.notice():  # The view covers the whole notice until it ends.
        kept = options.state / dev.folder.kept()[0].name
        dev.observer.seen.note(f"the kept data was moved to {kept}")
    with Live(console=console, screen=True, auto_refresh=False, redirect_stderr=False) as live:
        while not stop.is_set() and not dev.cluster.failure():
            dev.observer.raise_if_failed()
            live.update(view.screen(dev.cluster, dev.observer.seen, console.size, options.hint), refresh=True)
            await wait_for(stop, FRAME_S)


@contextlib.asynccontextmanager
async def reading_input(dev: RunningCluster, stop: asyncio.Event, *, with_keys: bool) -> AsyncIterator[None]:
    """Execute the keys that are pressed during the block, and pass input to a replica that has the terminal."""
    forward = None
    if dev.screen:
        output = dev.cluster.replicas[0].output
        forward = output.type
        asyncio.get_running_loop().add_signal_handler(signal.SIGWINCH, output.resize)
    keys = Keys(
        dev.controller, dev.observer.seen, stop.set, forward, lambda: not (dev.screen and dev.screen.has_prompt)
    )
    with terminal.keyboard(keys.receive, stop.set) if with_keys or forward else contextlib.nullcontext():
        yield
    await keys.cancel()


async def wait_for(stop: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(stop.wait(), timeout_s)
