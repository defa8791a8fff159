"""The simulated hosts and the world that contains them.

A ``Host`` is a machine with its own clocks, at most one process, and a disk that outlives the process. A host is
``RUNNING``, ``PAUSED`` (as if by SIGSTOP, so its events are deferred) or ``DOWN``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import Protocol

from chaos.sim.profiles import SECOND, Shape
from chaos.sim.world.disk import Disk, LogVolume, SimCrash
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.loops import Loop, running
from chaos.sim.world.raft_invariants import RaftInvariants
from chaos.sim.world.timeline import Timeline
from sidecar.consensus.node import NodeStatus
from sidecar.consensus.ports import Introduction


class ProcessStopped(Exception):
    """The process stopped itself, for example after a storage error. The message is what it would have logged."""


class HostState(Enum):
    RUNNING = "running"
    PAUSED = "paused"
    DOWN = "down"


class Process(Protocol):
    """The process on a host: the node under test, with its simulated disk, network and clock."""

    def start(self) -> None: ...
    def introduction(self) -> Introduction:
        """Return the version information that the node sends to peers when they connect."""

    def admits(self, peer: str, about: Introduction) -> bool: ...
    def shake_hands(self, peer: Process) -> bool:
        """Return True if both nodes accept each other's data directory. A node that is rejected exits."""

    def peer_connected(self, peer: str, about: Introduction) -> None: ...
    def peer_disconnected(self, peer: str, reset: bool) -> None: ...
    def peer_silent(self, peer: str) -> None: ...
    def frame_received(self, peer: str, frame: object) -> None: ...

    # ---- used by the workload and by faults
    def propose(self, command: int, done: Callable[[str], None]) -> None:
        """Propose a command. Call ``done`` with "acked", "refused" (definitely not applied) or "unknown"."""

    def read(self, done: Callable[[int | None], None]) -> None:
        """Start a read. Call ``done`` with the applied index that it observed, or with None if it failed."""

    def status(self) -> NodeStatus: ...
    def describe_unreadiness(self) -> str: ...
    def applied_index(self) -> int: ...
    def digest(self) -> str: ...
    def holds(self, command: int) -> bool: ...
    def is_leader(self) -> bool: ...
    def transfer(self, to: str) -> None: ...
    def snapshot(self) -> None: ...


class Connections(Protocol):
    """The interface of the network between hosts, implemented in ``network.py``."""

    frames: int

    def host_up(self, host: Host) -> None: ...
    def contacts_changed(self, host: Host) -> None: ...
    def host_down(self, host: Host, *, silent: bool) -> None: ...
    def connected(self, host: str, peer: str) -> bool: ...
    def send(self, host: str, peer: str, frame: object, size_bytes: int) -> bool: ...
    def reset(self, one: str, two: str) -> None: ...
    def hold(self, directions: list[tuple[str, str]]) -> Callable[[], None]: ...
    def partition(self, directions: list[tuple[str, str]]) -> Callable[[], None]: ...
    def narrow(self, directions: list[tuple[str, str]], bytes_per_s: int) -> Callable[[], None]: ...
    def delay_lookups(self, host: str, delay_us: int) -> Callable[[], None]: ...
    def heal(self) -> None: ...


class HostClock:
    """A host's monotonic and wall clocks. Both can drift by ``rate_ppm``, and the wall clock can also jump or stop."""

    def __init__(self, world: World, started_us: int, wall_offset_us: int) -> None:
        self._world = world
        self._base_us = started_us
        self._since_us = world.now_us
        self.rate_ppm = 0
        self.wall_offset_us = wall_offset_us
        self._stopped_wall_us: int | None = None

    def monotonic_us(self) -> int:
        elapsed_us = self._world.now_us - self._since_us
        return self._base_us + elapsed_us + elapsed_us * self.rate_ppm // 1_000_000

    def monotonic_s(self) -> float:
        return self.monotonic_us() / 1_000_000

    def wall_us(self) -> int:
        if self._stopped_wall_us is not None:
            return self._stopped_wall_us
        elapsed_us = self._world.now_us + self._world.now_us * self.rate_ppm // 1_000_000
        return self.wall_offset_us + elapsed_us

    def wall_ms(self) -> int:
        return self.wall_us() // 1_000

    def stop_wall(self) -> None:
        """Freeze the wall clock."""
        self._stopped_wall_us = self.wall_us()

    def start_wall(self) -> None:
        """Resume the wall clock from the time at which it was frozen."""
        if self._stopped_wall_us is not None:
            self.set_wall(self._stopped_wall_us)

    def set_wall(self, wall_us: int) -> None:
        self._stopped_wall_us = None
        self.wall_offset_us += wall_us - self.wall_us()

    def drift(self, rate_ppm: int) -> None:
        self._base_us = self.monotonic_us()
        self._since_us = self._world.now_us
        self.rate_ppm = rate_ppm

    def reboot(self) -> None:
        """Reset the monotonic clock, as a reboot does."""
        self._base_us = 1_000_000
        self._since_us = self._world.now_us

    def until_us(self, monotonic_s: float) -> int:
        """Return the virtual time until this clock reads ``monotonic_s``, rounded up so that no timer fires early."""
        ahead_us = int(monotonic_s * 1_000_000) + 1 - self.monotonic_us()
        if ahead_us <= 0:
            return 0
        return ahead_us * 1_000_000 // (1_000_000 + self.rate_ppm) + 1


class Host:
    """A simulated machine.

    All code of its process runs inside the method ``enter``, so that a simulated crash interrupts only that process.
    """

    def __init__(self, world: World, name: str, disk: Disk, clock: HostClock, boot: Callable[[Host], Process]) -> None:
        self.world = world
        self.name = name
        self.disk = disk
        world.volumes[name] = disk.volume
        self.clock = clock
        self.state = HostState.DOWN
        self.process: Process | None = None
        self.life = 0
        self.down_until_us = 0  # the host does not boot before this time
        self._boot = boot
        self._deferred: deque[Callable[[], None]] = deque()
        self._inside = False
        self.loop = self._new_loop()

    def _new_loop(self) -> Loop:
        """Create the event loop that the process will use after its next start."""
        loop = Loop(self.clock, self.after, lambda error: self.world.checkers.code_crashed(self.name, error))
        self.world.loops.append(loop)
        return loop

    # ---- running code on this host

    def after(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run ``action`` on this host after a delay, unless the current process has crashed by then."""
        life = self.life
        self.world.after(delay_us, lambda: self.run(life, action))

    def run(self, life: int, action: Callable[[], None]) -> None:
        if life != self.life or self.state is HostState.DOWN:
            return
        if self.state is HostState.PAUSED:
            self._deferred.append(action)
            return
        self.enter(action)

    def enter(self, action: Callable[[], None]) -> None:
        if self._inside:
            action()
            return
        self._inside = True
        try:
            with running(self.loop):
                action()
        except SimCrash:
            self.disk.dying = True
        except ProcessStopped as stop:
            self.world.note(self.name, f"process stopped itself: {stop}")
            self.world.checkers.on_stop(self.name, str(stop))
            self.disk.dying = True
        except Exception as error:  # noqa: BLE001 - any exception from the code under test is recorded as a violation
            self.world.checkers.code_crashed(self.name, error)
            self.disk.dying = True
        finally:
            self._inside = False
        if self.disk.dying:
            self.crash("in the middle of a step")

    # ---- start, crash and pause

    def boot(self) -> None:
        if self.state is not HostState.DOWN or self.world.now_us < self.down_until_us:
            return
        self.life += 1
        self.state = HostState.RUNNING
        self.disk.dying = False
        self.world.note(self.name, f"boots (life {self.life})")
        self.enter(self._start)

    def _start(self) -> None:
        self.process = self._boot(self)
        self.process.start()
        self.world.network.host_up(self)

    def crash(self, how: str, *, power: bool = False) -> None:
        """Kill the process immediately. If ``power`` is true, simulate a power cut, which also reboots the machine."""
        if self.state is HostState.DOWN:
            return
        self.world.note(self.name, f"crashes ({how})")
        self.world.reach("crash with power cut" if power else "crash")
        self.state = HostState.DOWN
        self.process = None
        self._deferred.clear()
        self.loop.end()
        self.loop = self._new_loop()
        self.disk.crash(power=power)
        if power:
            self.clock.reboot()
        self.world.network.host_down(self, silent=power)
        self.world.checkers.on_crash(self.name)
        for listener in self.world.crash_listeners:
            listener(self)
        self.world.restart_later(self)

    def pause(self) -> None:
        if self.state is HostState.RUNNING:
            self.world.note(self.name, "paused")
            self.state = HostState.PAUSED

    def resume(self) -> None:
        if self.state is not HostState.PAUSED:
            return
        self.world.note(self.name, f"resumed, {len(self._deferred)} events waited")
        self.world.reach("resume after a pause")
        self.state = HostState.RUNNING
        life = self.life
        while self._deferred and self.life == life and self.state is HostState.RUNNING:
            self.enter(self._deferred.popleft())

    @property
    def running(self) -> bool:
        return self.state is HostState.RUNNING and self.process is not None


class World(Timeline):
    """A whole simulated system: the hosts, the network between them and the checkers."""

    network: Connections
    documents: dict[str, int]  # lease -> next document number (only in the "core" and "jobs" applications)

    def __init__(self, seed: int, shape: Shape, *, verbose: bool = False, about: frozenset[str] = frozenset()) -> None:
        super().__init__(seed, shape, verbose=verbose, about=about)
        self.checkers = Checkers(self)
        self.hosts: dict[str, Host] = {}
        self.volumes: dict[str, LogVolume] = {}  # the disks of the hosts, by host name
        self.raft = RaftInvariants(self.checkers, self.volumes)
        self.crash_listeners: list[Callable[[Host], None]] = []
        # The tenants and keys whose rows a fault may lose, and those whose loss a node has found. See key_users.py.
        self.cold_keys: list[tuple[str, str]] = []
        self.lost_keys: list[tuple[str, str]] = []
        self.commands = 0  # how many command numbers clients have been given
        self.epoch_us = 1_700_000_000 * SECOND  # the true wall time at the start of the simulation
        # An upper bound on the wall clock error of a majority of hosts, or 0 if there is no bound.
        self.wall_error_max_ms = 0
        # Steps of all wall clocks that remain when the faults end. The budget checker does not model a clock that
        # returns to an earlier window.
        self.wall_skipped_us = 0
        self.wall_changed_us = 0  # when a fault last changed a wall clock

    # ---- true time

    def true_wall_ms(self) -> int:
        return (self.epoch_us + self.now_us) // 1_000

    # ---- hosts

    def restart_later(self, host: Host) -> None:
        low_us, high_us = self.shape.down_us
        self.after(self.between(low_us, high_us), host.boot)
