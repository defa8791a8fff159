"""Runs one simulation. The entry point is ``simulate(profile, seed)``.

A run builds a simulated cluster with clients and injects faults. It then ends all faults and checks
that the cluster converges.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from chaos.sim import sealed_sizes, thresholds
from chaos.sim.actors.administrators import Administrator
from chaos.sim.actors.agents import LEASES, Agent, populate
from chaos.sim.actors.claimants import Claimant
from chaos.sim.actors.key_users import start_key_users
from chaos.sim.actors.members import MemberOperator
from chaos.sim.actors.operators import JobPopulation
from chaos.sim.actors.pollers import Poller
from chaos.sim.actors.retriers import Retrier
from chaos.sim.actors.reviewer import Reviewer
from chaos.sim.actors.workload import RegisterClient
from chaos.sim.checkers.directories import can_heal, list_left_out
from chaos.sim.checkers.jobs import JobChecker
from chaos.sim.checkers.keys import KeyChecker
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.faults import Faults
from chaos.sim.nodes.process import RegisterProcess
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.nodes.versions import CURRENT_PACKAGE, load_current, load_release
from chaos.sim.profiles import MILLISECOND, PROFILES, SECOND, Profile, Shape
from chaos.sim.world.disk import Disk, LogVolume
from chaos.sim.world.invariants import Violation
from chaos.sim.world.network import Network
from chaos.sim.world.timeline import StopSimulation
from chaos.sim.world.world import Host, HostClock, HostState, Process, World

if TYPE_CHECKING:
    from chaos.sim.elections import SickElection
    from chaos.sim.families import Families
    from chaos.sim.final_answers import FinalAnswers
    from chaos.sim.old_data import StoppedUpgrade
    from chaos.sim.restores import RestoredWork
    from chaos.sim.slow_hosts import SlowHosts

_POPULATION = ("clients", "agents", "workers", "pollers", "retriers", "programs", "key_users", "job_count")
_POLL_US = 100 * MILLISECOND
# Unix times of a full hour, and of daylight saving changes in New York, Berlin and Lord Howe. See ``_set_epoch``.
_START_TIMES_S = (
    1_700_002_800,
    1_710_054_000,
    1_730_613_600,
    1_711_846_800,
    1_729_990_800,
    1_712_415_600,
    1_728_142_200,
)


@dataclass(frozen=True)
class Part:
    """Selects a reduced version of a seed's run. Omitting anything changes all later random choices."""

    faults: tuple[int, ...] | None = None  # numbers of the faults to inject; None: all
    clients: int = 0  # upper limit on each of the numbers of clients, agents, workers and jobs; 0: no limit
    luck: int = 0  # selects another random stream for the same ``Shape``; 0: the seed's own stream
    until: frozenset[str] = frozenset()  # the run ends at the first violation of one of these kinds


ALL = Part()


@dataclass
class Outcome:
    """The violations, statistics and trace of one run."""

    profile: str
    seed: int
    violations: list[Violation]
    virtual_us: int
    acks: int
    reads: int
    elections: int
    frames: int
    digest: str
    reached: dict[str, int]
    trace: list[str]
    faults: tuple[int, ...]  # numbers of the faults that were injected
    clients: int  # the largest of the numbers of clients, agents, workers and jobs


class Simulation:
    """Builds the world of one seed and runs it."""

    def __init__(self, profile: Profile, seed: int, *, part: Part, verbose: bool, about: frozenset[str]) -> None:
        self.world = World(seed, Shape(), verbose=verbose, about=about)
        self.world.shape = self.shape = self._draw_shape(profile, part)
        if part.luck:
            self.world.rng.seed(f"{seed}, luck {part.luck}")
        self.world.network = Network(self.world, self.shape)
        self.core = self.shape.application != "register"
        self.checker: HistoryChecker | None = None  # set only for the applications "core" and "jobs"
        self.keys = KeyChecker(self.world)
        self.population: JobPopulation | None = None
        self.work: RestoredWork | SickElection | Families | SlowHosts | FinalAnswers | None = None
        self.upgrade: StoppedUpgrade | None = None
        self._set_epoch()
        boot = self._make_process_factory()
        if self.shape.recovery == "restore":
            boot = self._restore_before(boot)
        for number in range(self.shape.nodes):
            name = f"n{number + 1}"
            clock = HostClock(self.world, self.world.between(1, 1_000_000) * MILLISECOND, self.world.epoch_us)
            if self.shape.wall_skew_ms:
                skew_ms = self.world.between(-self.shape.wall_skew_ms, self.shape.wall_skew_ms)
                clock.set_wall(clock.wall_us() + skew_ms * MILLISECOND)
            clock.drift(self.world.between(-self.shape.drift_ppm, self.shape.drift_ppm))
            disk = Disk(self.world, name, LogVolume(name, self.world.checkers, ideal=self.shape.ideal_disk))
            self.world.hosts[name] = Host(self.world, name, disk, clock, boot)
        self.world.checkers.until = part.until
        self.members = MemberOperator(self.world) if self.shape.founders else None
        self.faults = Faults(self.world, None if part.faults is None else frozenset(part.faults))

    def _set_epoch(self) -> None:
        """Set the start time. A simulation with jobs starts shortly before a full hour or a daylight saving change."""
        self.world.wall_error_max_ms = self.shape.wall_error_max_ms
        if self.shape.application == "jobs":
            moment_s = _START_TIMES_S[self.world.between(0, len(_START_TIMES_S) - 1)]
            self.world.epoch_us = moment_s * SECOND - self.world.between(2 * SECOND, 40 * SECOND)

    def _draw_shape(self, profile: Profile, part: Part) -> Shape:
        shape = profile.draw(self.world.rng)
        if part.clients:
            most = {name: min(getattr(shape, name), part.clients) for name in _POPULATION}
            shape = replace(shape, **most)
        return shape

    def _make_process_factory(self) -> Callable[[Host], Process]:
        if self.shape.application == "effects":
            from chaos.sim.restores import RestoredWork

            self.work = RestoredWork(self.world)
            return self.work.boot
        if self.shape.application == "election":
            from chaos.sim.elections import SickElection

            self.work = SickElection(self.world)
            return self.work.boot
        if self.shape.application == "families":
            from chaos.sim.families import Families

            self.work = Families(self.world)
            return self.work.boot
        if self.shape.application == "slow-hosts":
            from chaos.sim.slow_hosts import SlowHosts

            self.work = SlowHosts(self.world)
            return self.work.boot
        if self.shape.application == "final-answers":
            from chaos.sim.final_answers import FinalAnswers

            self.work = FinalAnswers(self.world)
            return self.work.boot
        if self.shape.key_users:
            return self._make_factory_for_keys()
        if self.core:
            checker = self.checker = HistoryChecker(self.world)
            if self.shape.stops_to_upgrade:
                from chaos.sim.old_data import StoppedUpgrade

                upgrade = self.upgrade = StoppedUpgrade(self.world)
                return lambda host: upgrade.boot(host, checker)
            if self.shape.release:
                from chaos.sim.nodes.upgrades import MemberUpgrades, Upgrades

                upgrades = MemberUpgrades(self.world) if self.shape.founders else Upgrades(self.world)
                return lambda host: CoreProcess(host, checker, upgrades.version_of(host))
            if self.shape.programs:
                from chaos.sim.nodes.api import ApiProcess

                return lambda host: ApiProcess(host, checker)
            return lambda host: CoreProcess(host, checker)
        return RegisterProcess

    def _make_factory_for_keys(self) -> Callable[[Host], Process]:
        """Run the current code with its whole API, whose runtime reads the database for callers."""
        from chaos.sim.nodes.api import ApiProcess
        from chaos.sim.nodes.upgrades import Upgrades

        checker = self.checker = HistoryChecker(self.world, self.keys.on_apply)
        upgrades = Upgrades(self.world) if self.shape.release else None

        def boot(host: Host) -> Process:
            version = upgrades.version_of(host) if upgrades else load_current()
            return ApiProcess(host, checker) if version is load_current() else CoreProcess(host, checker, version)

        return boot

    def _restore_before(self, boot: Callable[[Host], Process]) -> Callable[[Host], Process]:
        """Run an old cluster and save a backup. Return a ``boot`` function that first restores an empty host."""
        from chaos.sim.nodes.backups import Restores, save_backup

        profile = Profile("the old cluster", replace(self.shape, recovery=""), swarm=False)
        old = Simulation(profile, self.world.seed, part=ALL, verbose=False, about=frozenset())
        assert old.checker is not None and self.checker is not None
        old.world.documents = dict.fromkeys(LEASES, -1_000_000)  # the new cluster's agents use other record keys
        with _silence_logs(), old.prepare():
            for host in old.world.hosts.values():
                host.boot()
            for number in range(0 if self.shape.key_users else 3):
                Agent(old.world, old.checker, f"old{number + 1}").start()
            start_key_users(old.world, old.checker, "old")
            old.world.run_until(self.world.between(SECOND, 2 * SECOND) * (3 if self.shape.key_users else 1))
            while (backup := save_backup(old.world)) is None:
                old.world.run_until(old.world.now_us + _POLL_US)
            # The old cluster continues to issue fencing tokens that the backup does not contain.
            old.world.run_until(old.world.now_us + SECOND // 2)
        self.world.checkers.violations |= old.world.checkers.violations
        self.world.epoch_us += old.world.now_us
        self.checker.continue_after(old.checker)
        self.keys.continue_after(old.keys, backup.last_index)
        restores = Restores(self.world, backup.content)

        def restore_and_boot(host: Host) -> Process:
            restores.before_start(host)
            return boot(host)

        return restore_and_boot

    # ---- phases of a run

    @contextmanager
    def prepare(self) -> Iterator[None]:
        """Set the seed's thresholds, patch the real client if the run uses it, and stop all event loops at the end."""
        with ExitStack() as stack:
            if self.core:
                self._lower_thresholds(stack)
                sizes = sealed_sizes.applied(self.world.seed, with_pressure=self.shape.key_users > 0)
                self.world.detail("world", f"sizes of sealed rows: {stack.enter_context(sizes)}")
            if self.shape.programs:
                from chaos.sim.actors.programs import patch_client_and_api
                from chaos.sim.nodes.relays import patch_relay

                stack.enter_context(patch_client_and_api(self.world))
                if self.shape.route == "relay":
                    stack.enter_context(patch_relay(self.world))
            if self.shape.application == "families":
                from chaos.sim.actors.family_replicas import patch_priorities

                stack.enter_context(patch_priorities())
            try:
                yield
            finally:
                for loop in self.world.loops:
                    loop.end()

    def _lower_thresholds(self, stack: ExitStack) -> None:
        """Give all nodes equal thresholds. One that an old release lacks, or keeps elsewhere, stays as shipped."""
        packages = [CURRENT_PACKAGE]
        drawn = thresholds.draw(self.world.seed)
        if self.shape.application == "election":  # This profile checks when the shipped product raises an alarm.
            drawn = {name: value for name, value in drawn.items() if "election_health" not in name}
        if self.shape.application == "families":
            from chaos.sim.families import adjust_thresholds

            drawn = adjust_thresholds(drawn)
        if self.shape.application == "final-answers":  # Each request needs its own limit.
            drawn.pop("jobs.limits.shared_limits.SHARED_LIMITS_MAX", None)
        if self.shape.busy_workers:  # Last retries are rationed only after this time, which outlasts a run as shipped.
            drawn.setdefault("jobs.runs.backoff.UNPROVEN_MAX_MS", 1_000)
        if self.shape.release:
            packages.append(load_release(self.shape.release).package)
            drawn = {name: value for name, value in drawn.items() if thresholds.read(name, packages[1])}
        self.world.detail("world", f"thresholds: {drawn}")
        for package in packages:
            stack.enter_context(thresholds.applied(drawn, package))

    def run(self) -> None:
        for host in self.world.hosts.values():
            self.world.after(self.world.between(0, 300 * MILLISECOND), host.boot)
        if self.work is not None:
            self.work.start()
        elif self.core:
            self._populate_with_agents()
        else:
            for number in range(self.shape.clients):
                RegisterClient(self.world, f"c{number + 1}").start()
        if self.members is not None:
            self.members.start()
        self.world.after(2 * SECOND, self.faults.start)
        if self.upgrade is not None:
            self.upgrade.run(self.faults)
        self.world.run_until(max(self.shape.duration_us, self.world.now_us))
        self._heal()
        self._converge()

    def _populate_with_agents(self) -> None:
        assert self.checker is not None
        self.world.documents = {}
        if self.shape.recovery == "restore":
            Reviewer(self.world, self.checker, "reviewer").start()
        if self.shape.key_users:
            from chaos.sim.actors.key_readers import KeyReader

            start_key_users(self.world, self.checker, "a")
            KeyReader(self.world, self.keys).start()
            return
        if self.shape.retriers:
            for number in range(self.shape.retriers):
                Retrier(self.world, self.checker, f"a{number + 1}").start()
            return
        if self.shape.pollers:
            for number in range(self.shape.pollers):
                Poller(self.world, self.checker, f"a{number + 1}").start()
            return
        if self.shape.application == "core":
            populate(self.world, self.checker)
            for host in self.world.hosts.values() if self.shape.recovery else ():
                Claimant(self.world, self.checker, host).start()
            return
        self.checker.jobs = JobChecker(self.world)
        self.population = JobPopulation(self.world, self.checker)
        self.population.start()
        self._administrator = Administrator(self.world, self.checker)
        self._administrator.start()

    def _heal(self) -> None:
        """End all faults: restart or resume every host, heal the network, and restore normal disk behaviour."""
        world = self.world
        world.note("world", "all faults end")
        world.calm = True
        world.network.heal()
        for host in world.hosts.values():
            host.disk.disarm()
            host.disk.full = False
            host.disk.sync_us = self.shape.sync_us
            host.disk.database_delays_us.clear()
            if self.population is not None:
                wall_us = world.epoch_us + world.now_us + world.wall_skipped_us
                host.clock.set_wall(wall_us + world.between(-100, 100) * MILLISECOND)
            host.resume()
            if host.state is HostState.DOWN:
                host.boot()

    def _converge(self) -> None:
        """Check that all nodes apply a new command within ``convergence_us``, and that their states are then equal."""
        world = self.world
        end_us = world.now_us + self.shape.convergence_us
        probe = world.commands + 1
        world.commands += 1
        polls = 0
        while world.now_us < end_us:
            if polls % 10 == 0:
                self._propose_everywhere(probe)
            polls += 1
            world.run_until(world.now_us + _POLL_US)
            if self._has_converged(probe):
                world.note(
                    "world", f"converged {(world.now_us - end_us + self.shape.convergence_us) // MILLISECOND} ms later"
                )
                self._check_readiness()
                if self.population is not None:
                    self._finish_jobs(self.population)
                elif self.work is not None:
                    self.work.finish()
                else:
                    self._compare()
                if self.core:
                    self._check_for_leaks()
                if self.checker is not None and self.checker.linearizability is not None:
                    self.checker.linearizability.check()
                return
        state = {
            host.name: (host.state.value, host.process.applied_index() if host.process else None)
            for host in world.hosts.values()
        }
        text = f"{self.shape.convergence_us // SECOND} s after the heal: {state}"
        if not self.shape.wrong_disks:
            world.checkers.violation("no-convergence", "world", text)
        elif can_heal(world):
            world.checkers.violation("not-healed", "world", f"{text}; cannot vote: {list_left_out(world)}")
        else:
            world.reach("too many disks are wrong to heal")
        self._compare_acknowledged()

    def _check_readiness(self) -> None:
        """Check that the voters, which have all applied the log, become ready."""
        world = self.world

        def list_unready() -> dict[str, str]:
            reasons = {host.name: host.process.describe_unreadiness() for host in world.hosts.values() if host.process}
            return {name: reason for name, reason in reasons.items() if reason}

        if not self._wait_until(self.shape.convergence_us, lambda: not list_unready()):
            world.checkers.violation("unready", "world", f"all entries are applied, but: {list_unready()}")

    def _finish_jobs(self, population: JobPopulation) -> None:
        """Wait until past due times are processed. Then end all schedules and check that every occurrence finishes."""
        assert self.checker is not None and self.checker.jobs is not None
        world = self.world
        checker = self.checker.jobs
        wall_ms = world.true_wall_ms()
        if not self._wait_until(30 * SECOND, lambda: not checker.list_unsettled(wall_ms)):
            world.checkers.violation(
                "stalled", "world", f"not settled 30 s later: {checker.list_unsettled(wall_ms)[:5]}"
            )
        if not self._wait_until(30 * SECOND, lambda: self._administrator.finished):
            world.checkers.violation("stuck", "world", "the lowered limits could not be raised within 30 s")
        population.start_cleanup()
        if not self._wait_until(60 * SECOND, population.is_cleaned_up):
            world.checkers.violation("stuck", "world", "schedules could not be ended within a minute")
        if not self._wait_until(150 * SECOND, lambda: not checker.list_unfinished()):
            world.checkers.violation("stuck", "world", f"not ended 150 s later: {checker.list_unfinished()[:5]}")
        population.leave()

    def _wait_until(self, longest_us: int, condition: Callable[[], bool]) -> bool:
        end_us = self.world.now_us + longest_us
        while not condition():
            if self.world.now_us >= end_us:
                return False
            self.world.run_until(self.world.now_us + _POLL_US)
        return True

    def _check_for_leaks(self) -> None:
        """Check that no node keeps sessions, leases or waiters after all agents have left."""
        counts: dict[str, int] = {}
        for _ in range(40):
            self.world.run_until(self.world.now_us + SECOND)
            processes = [host.process for host in self.world.hosts.values() if isinstance(host.process, CoreProcess)]
            leftovers = [process.count_leftovers() for process in processes]
            in_sync = len({process.applied_index() for process in processes}) == 1
            if len(processes) == len(self.world.hosts) and in_sync and not any(leftovers):
                self._compare()
                jobs = None if self.checker is None else self.checker.jobs
                for process in processes:
                    if jobs is not None:
                        process.read_whole(partial(jobs.compare, "world", process.machine))
                return
            counts = next((each for each in leftovers if each), counts)
        self.world.checkers.violation("leak", "world", f"40 s after the last agent had gone: {counts}")

    def _propose_everywhere(self, probe: int) -> None:
        for host in self.world.hosts.values():
            process = host.process
            if host.running and process is not None and not process.holds(probe):
                host.enter(lambda process=process: process.propose(probe, lambda _: None))  # type: ignore[misc]

    def _has_converged(self, probe: int) -> bool:
        processes = [host.process for host in self.world.hosts.values()]
        if any(process is None or not process.holds(probe) for process in processes):
            return False
        if self.shape.wrong_disks and list_left_out(self.world):
            return False
        if self.members is not None and not self.members.is_done():
            return False
        if self.population is not None or self.work is not None:
            # In a simulation with jobs, do not wait for equal applied indexes. Workers keep writing, so the nodes are
            # rarely at the same index.
            return True
        indexes = [process.applied_index() for process in processes if process is not None]
        return min(indexes) == max(indexes)

    def _compare(self) -> None:
        checkers = self.world.checkers
        digests = {host.name: host.process.digest() for host in self.world.hosts.values() if host.process}
        if len(dict.fromkeys(digests.values())) > 1:
            checkers.violation("digest", "world", f"states differ at the end: {digests}")
        self._compare_acknowledged()

    def _compare_acknowledged(self) -> None:
        """Check that the most advanced node has every acknowledged command up to its applied index."""
        running = [host for host in self.world.hosts.values() if host.process is not None]
        if not running:
            return
        most = max(running, key=lambda host: host.process.applied_index() if host.process else 0)
        assert most.process is not None
        applied_index = most.process.applied_index()
        acked = self.world.checkers.acked
        lost = [
            command for command, index in acked.items() if index <= applied_index and not most.process.holds(command)
        ]
        if lost:
            text = f"{len(lost)} of {len(acked)} acknowledged commands are gone: {lost[:5]}"
            self.world.checkers.violation("acked-lost", most.name, text)


Script = Callable[[World], None]  # schedules events in the world before the run begins


def simulate(
    profile: str | Profile,
    seed: int,
    *,
    verbose: bool = False,
    about: frozenset[str] = frozenset(),
    script: Script | None = None,
    part: Part = ALL,
    longest_us: int = 0,
) -> Outcome:
    """Run one seed of a profile, reduced to ``part``, and return the outcome.

    A nonzero ``longest_us`` stops the run after that much virtual time. If ``verbose`` is set, the trace includes all
    detail lines. Otherwise it includes only the detail lines that contain a word from ``about``.
    """
    known = PROFILES[profile] if isinstance(profile, str) else profile
    simulation = Simulation(known, seed, part=part, verbose=verbose, about=about)
    world = simulation.world
    if script is not None:
        script(world)
    if longest_us:
        world.after(longest_us + 1, world.end)
    with _silence_logs(), simulation.prepare(), suppress(StopSimulation):
        simulation.run()
    return Outcome(
        profile=profile if isinstance(profile, str) else "of a test",
        seed=seed,
        violations=list(world.checkers.violations.values()),
        virtual_us=world.now_us,
        acks=world.checkers.acks,
        reads=world.checkers.reads,
        elections=world.checkers.elections,
        frames=world.network.frames,
        digest=world.digest(),
        reached=world.reached,
        trace=list(world.trace),
        faults=tuple(simulation.faults.injected),
        clients=max(getattr(simulation.shape, name) for name in _POPULATION),
    )


@contextmanager
def _silence_logs() -> Iterator[None]:
    """Silence the product's logger. Nodes warn constantly under faults, and the trace already records what happened."""
    logger = logging.getLogger("tenure")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.setLevel(level)
