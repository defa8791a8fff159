"""A fleet in virtual time, whose runs can kill their replica, and whose supervisor replaces dead replicas."""

import heapq
from collections import Counter
from functools import partial
from itertools import count
from typing import NamedTuple

from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.jobs.specification import Overlap
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.events import Kind
from tests.core.job_world import EPOCH_MS, WHO, World


class Work(NamedTuple):
    takes_s: tuple[float, ...]  # The attempts take these times in turn.
    is_poison: bool


class Supervised(World):
    """Replicas that serve ``j*``. A dead replica's session expires after a second, as by default."""

    def __init__(self, replicas=3, slots=64, restart_s=2.0, level=10, with_twins=False):
        self.twins = None
        self.agenda, self.order = [], count()
        self.slots, self.restart_s = slots, restart_s
        self.alive = []  # oldest first
        self.work = {}  # by sequence
        self.outcomes = {}
        self.crashes = Counter()  # by the sequence that has caused them
        self.fewest_alive = replicas
        self.ended_ms = {}
        self.is_broken = False  # Each run kills a replica that starts meanwhile.
        self.broken = set()
        super().__init__(level=level, overlap=Overlap.ALLOW, concurrent_max=1_000)
        self.leave()
        self.twins = Twins(self.machine, twins_max=1) if with_twins else None
        for _ in range(replicas):
            self.start()

    def do(self, command):
        stamp, request = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command)
        result, events = self.machine.apply(stamp, request)
        if self.twins:
            self.twins.follow(stamp, request, result, events)
            if any(event.kind is Kind.SESSION_EXPIRED for event in events):
                self.twins.restart()
        for event in events:
            if event.kind is Kind.RUN_ASSIGNED:
                self.after(0.01, self._begin, self.machine.run(event.run))
            elif event.kind is Kind.OCCURRENCE_ENDED:
                row = self.machine.occurrence("t", event.subject, event.due_ms, event.sequence)
                self.outcomes[event.sequence] = "held" if row and row.held else event.cause
                self.ended_ms[event.sequence] = self.now_ms
        return result

    def after(self, seconds, action, *arguments, **options):
        at_ms = self.now_ms + round(seconds * 1_000)
        heapq.heappush(self.agenda, (at_ms, next(self.order), partial(action, *arguments, **options)))

    def run(self):
        """Continue until all work has ended. Tick only when the machine asks for it."""
        renewed_ms = self.now_ms
        while self.agenda or len(self.outcomes) < len(self.work):
            assert self.now_ms < 3 * 3_600_000, "the work never ends"
            tick_ms = min(self.machine.next_deadline_ms() or 2**63, self.now_ms + 60_000)
            if self.agenda and self.agenda[0][0] < tick_ms:
                at_ms, _, action = heapq.heappop(self.agenda)
                self.now_ms = max(self.now_ms, at_ms)
                action()
            else:
                self.now_ms = max(self.now_ms, tick_ms)
                self.do(c.Tick())
            if self.now_ms > renewed_ms + 60_000:
                renewed_ms = self.now_ms
                self.do(c.RenewSessions(sessions=tuple(self.alive)))
        return self

    def add(self, *takes_s, is_poison=False, job="j"):
        self.created = self.do(c.TriggerJob(tenant="t", name=job, **WHO))
        self.work[self.created.sequence] = Work(takes_s, is_poison)

    def stream(self, every_s, takes_s, for_s):
        for index in range(round(for_s / every_s)):
            self.after(index * every_s, self.add, takes_s)
        return self

    def start(self):
        about = {"ttl_ms": field_bounds.TTL_MAX_MS, "disconnect_grace_ms": 1_000, "connection": "c", "node": "n1"}
        session = self.do(c.OpenSession(tenant="t", suffix="x", **about)).session
        self.alive.append(session)
        if self.is_broken:
            self.broken.add(session)
        self.serve(session, jobs=("j*",), slots=self.slots, plain_keys=True)

    def kill(self, session, is_replaced=True):
        if session in self.alive:
            self.alive.remove(session)
            self.fewest_alive = min(self.fewest_alive, len(self.alive))
            self.do(c.DetachSession(session=session, connection="c"))
            if is_replaced:
                self.after(self.restart_s, self.start)

    def kill_busiest(self, among=None):
        """Kill the replica whose runs have lost the most replicas. No deploy or eviction is worse than that."""

        def attempts(session):
            return max((run.attempt for run in self.machine._runs.of_session(session)), default=0)

        if sessions := [each for each in self.alive if among is None or each in among]:
            self.kill(max(sessions, key=attempts))

    def deploy(self, every_s):
        old = list(self.alive)
        for index in range(len(old)):
            self.after(index * every_s, self.kill_busiest, old)

    def _begin(self, run):
        takes_s = self.work[run.sequence].takes_s
        self.after(0.1 if run.session in self.broken else takes_s[run.attempt % len(takes_s)], self._end, run)

    def _end(self, run):
        if run.session not in self.alive:
            return
        if self.work[run.sequence].is_poison or run.session in self.broken:
            self.crashes[run.sequence] += 1
            self.kill(run.session)
        else:
            self.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token))

    def count_outcomes(self, *, of_poison):
        return Counter(self.outcomes[each] for each, work in self.work.items() if work.is_poison == of_poison)

    @property
    def innocents_given_up(self):
        outcomes = self.count_outcomes(of_poison=False)
        return outcomes.total() - outcomes["succeeded"]
