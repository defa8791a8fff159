"""Finds the occurrence that crashes its replicas. It reads each one's past attempts, and stores nothing.

Example: one of eight runs on a replica loads a huge file, and the process is killed for its memory. All eight are
retried, and the next crashes take fewer of the innocent ones along, because suspects are spread over the replicas. At
last the guilty one crashes a replica on which it is the only suspect. It is then held for review.

A crash takes all runs of its replica with it, and looks like a kill. So these rules separate the occurrences that were
lost together, and then try each of the remaining ones where neither a deploy nor a broken release would explain a loss.

Rules
  * A *crash* is an attempt that loses its replica within ``QUICK_MS``. Only crashes in a row count, without progress.
  * After a crash, the occurrence does not start on the job's last replica, unless the job seems to have had only one.
    A single crash is usually an ordinary failover, so it waits only briefly, and only to spare other work.
  * The attempt after a crash is *on trial* for twice as long as the slower of its last two crashes took. From three
    crashes, outliving the trial resets the count, and a replica has at most ``TRIALS_MAX`` such trials at a time.
  * After four, the *last trial* shares its replica with no other trial. If that replica's session expires during the
    trial, the occurrence is held for review.
  * The last trial waits for the generation of replicas that rules out other causes. If the retries have lost only
    new replicas, a host or a release may be broken, so that is an old one. Otherwise a deploy may be chasing the
    occurrence, so that is a new one, which has lived for as long as the crashes went on.
  * If other occurrences keep crashing too, a trial proves nothing unless other work has survived on its replica.
  * A second or a new replica is expected for ``REPLICA_WAIT_MS``. The other waits end after ``WAIT_MAX_MS``, or on a
    job's only replica once it could have tried one batch singly. Without a proof, only ``DISTURBED_MAX`` (ends.py)
    stops the occurrence.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.assignment import Skips
from sidecar.core.jobs.runs.groups import demand_of, fits
from sidecar.core.jobs.runs.replica_health import ReplicaHealth
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.jobs.runs.workers import Workers
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Part

QUICK_MS = 65_000  # a minute, and the time to notice the loss
TRIAL_MIN_MS = 5_000  # On a busy machine, even an instant crash can take seconds longer than before.
TRIALS_MAX = 8
FIRST_WAIT_MS = 15_000
REPLICA_WAIT_MS = 60_000
WAIT_MAX_MS = 900_000
# The numbers of crashes from which an occurrence spares any last replica, is tried in a batch, and is tried alone.
SPARING, BATCHED, ALONE = 2, 3, 4
# The cause in the timeline of a start whose loss would prove that the occurrence crashes its replica.
LAST_TRIAL = "last trial"

# The (session, number of crashes) for which a replica has no capacity. That stays true during one apply, and saves
# counting its trials again for each waiting occurrence.
Full = dict[tuple[str, int], None]


class Crash(NamedTuple):
    opened_ms: int  # of the replica's session. It is 0 for an occurrence's first loss.
    started_ms: int
    lost_ms: int


class Crashes(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._leases = context.part(Leases)
        self._occurrences = context.part(Occurrences)
        self._runs = context.part(Runs)
        self._workers = context.part(Workers)
        self._health = context.part(ReplicaHealth)

    def find_barred(self, row: Occurrence, job: Job, full: Full) -> Skips | None:
        """Return a test for the replicas on which the occurrence may not start now, or None if it has no crashes."""
        crashes = self.list_crashes(row)
        if not crashes:
            return None
        replicas = self._list_replicas(row, job)
        waited_ms = self._context.now_ms - crashes[-1].lost_ms
        wait_max_ms = WAIT_MAX_MS
        if len(replicas) == 1:
            if waited_ms < self._spare_ms(crashes, replicas[0].session) and _had_several_replicas(crashes, replicas[0]):
                return lambda session: session == replicas[0].session
            wait_max_ms = _proof_ms(crashes) + TRIALS_MAX * _trial_ms(crashes)
        if waited_ms >= wait_max_ms:
            return None
        opened = self._choose_generation(crashes, replicas)
        may_come = waited_ms < REPLICA_WAIT_MS + _proof_ms(crashes)
        needs_generation = len(crashes) >= ALONE and (may_come or any(each.opened_ms in opened for each in replicas))

        def is_barred(session: str) -> bool:
            if needs_generation and self._sessions.table[session].opened_ms not in opened:
                return True
            key = (session, len(crashes))
            if key not in full and not self._has_capacity(*key):
                full[key] = None
            return key in full

        return is_barred

    def _spare_ms(self, crashes: list[Crash], session: str) -> int:
        """Return how long the occurrence waits rather than take this last replica."""
        if len(crashes) >= SPARING:
            return REPLICA_WAIT_MS
        return FIRST_WAIT_MS if session in self._leases.held or self._has_survivor(session, 0) else 0

    def is_last_trial(self, row: Occurrence, job: Job, session: Session) -> bool:
        """Return whether a start on this replica can prove that the occurrence crashes it."""
        crashes = self.list_crashes(row)
        if len(crashes) < ALONE:
            return False
        is_fit = session.opened_ms in self._choose_generation(crashes, self._list_replicas(row, job))
        has_survivor = self._has_survivor(session.session, _trial_ms(crashes))
        return is_fit and (has_survivor or not self._are_others_crashing(row))

    def find_culprit(self, session: str) -> Run | None:
        """Return the run that has crashed an expired session, if that is proven. Its runs must not have ended yet."""
        trials = [run for run, _ in islice(self._list_trials(session), 2)]
        if len(trials) != 1:
            return None
        (run,) = trials
        steps = self._runs.occurrence_of(run).steps
        return run if any((entry.run, entry.cause) == (run.run, LAST_TRIAL) for entry in steps) else None

    def is_cleared(self, row: Occurrence) -> bool:
        """Return whether the occurrence's current run has outlived its trial."""
        run = self._runs.table.get(row.run)
        crashes = self.list_crashes(row)
        return run is not None and bool(crashes) and self._context.now_ms > run.started_ms + _trial_ms(crashes)

    def list_crashes(self, row: Occurrence) -> list[Crash]:
        """Return the crashes that count against the occurrence, oldest first."""
        if not row.disturbed_in_a_row or not self._context.has(Feature.CRASHES):
            return []
        starts = {entry.run: entry for entry in row.steps if entry.what == "assigned"}
        ends = [entry for entry in row.steps if entry.what == "run_ended"]
        crashes: list[Crash] = []
        for end in ends[len(ends) - row.lost_in_a_row :]:
            start = starts.get(end.run)  # A long timeline may have dropped it.
            if start is None or end.cluster_ms > start.cluster_ms + QUICK_MS:
                crashes.clear()
                continue
            if len(crashes) >= BATCHED and end.cluster_ms > start.cluster_ms + _trial_ms(crashes):
                crashes.clear()
            crashes.append(Crash(start.session_opened_ms, start.cluster_ms, end.cluster_ms))
        return crashes

    def _list_trials(self, session: str, crashes_min: int = 1) -> Iterator[tuple[Run, int]]:
        """Yield a replica's runs that are on trial after at least this many crashes, each with its number of them."""
        for run in reversed(self._runs.of_session(session)):  # The newest are the likeliest.
            if run.attempt > crashes_min:
                crashes = self.list_crashes(self._runs.occurrence_of(run))
                if len(crashes) >= crashes_min and self._context.now_ms <= run.started_ms + _trial_ms(crashes):
                    yield run, len(crashes)

    def _has_capacity(self, session: str, crashes: int) -> bool:
        """Return whether the replica can take another trial, of an occurrence with this many crashes."""
        if crashes >= ALONE:
            return not any(self._list_trials(session))
        counts = [count for _, count in islice(self._list_trials(session, BATCHED), TRIALS_MAX)]
        return max(counts, default=0) < ALONE and (crashes < BATCHED or len(counts) < TRIALS_MAX)

    def _list_replicas(self, row: Occurrence, job: Job) -> list[Session]:
        demand = demand_of(job, row.canary)
        groups = self._workers.assignment.groups.serving(row.tenant, row.job)
        return [each for group in groups for each, _ in self._workers.list_connected(group) if fits(each, demand)]

    def _choose_generation(self, crashes: list[Crash], replicas: list[Session]) -> range:
        """Return the times at which a replica must have opened its session to be fit for the last trial."""
        old = range(crashes[0].started_ms + 1)
        if any(each.opened_ms in old for each in replicas) and not any(each.opened_ms in old for each in crashes[1:]):
            return old
        return range(crashes[-1].started_ms + 1, self._context.now_ms - _proof_ms(crashes) + 1)

    def _has_survivor(self, session: str, trial_ms: int) -> bool:
        """Return whether a run has succeeded on the replica, or has lasted longer than a trial."""
        has_succeeded = any(each.has_succeeded for each in self._health.table.get(session, {}).values())
        runs = self._runs.of_session(session)
        return has_succeeded or any(run.started_ms + trial_ms < self._context.now_ms for run in runs)

    def _are_others_crashing(self, row: Occurrence) -> bool:
        jobs = (self._occurrences.by_job[key] for key in self._occurrences.open if key[0] == row.tenant)
        losing = (entry for index in jobs for entry in index.losing)
        return len(list(islice(losing, 2))) > 1  # The occurrence itself is one of them.


def _trial_ms(crashes: list[Crash]) -> int:
    slowest_ms = max(each.lost_ms - each.started_ms for each in crashes[-2:])
    return min(max(2 * slowest_ms, TRIAL_MIN_MS), QUICK_MS)


def _proof_ms(crashes: list[Crash]) -> int:
    """Return how long a new replica must have lived to show that it does not die by itself."""
    return min(crashes[-1].lost_ms - crashes[0].started_ms, QUICK_MS)


def _had_several_replicas(crashes: list[Crash], session: Session) -> bool:
    """Return whether a replica already existed when the attempt before its own started."""
    opened = [*(each.opened_ms for each in crashes[1:]), session.opened_ms]
    return any(opened_ms <= before.started_ms for opened_ms, before in zip(opened, crashes, strict=True))
