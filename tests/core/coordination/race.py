"""An hour of one election on the real core, in virtual time, with modelled replicas and their supervisor."""

import heapq
import itertools
import random

from sidecar.core import commands as c
from sidecar.core.kernel.levels import LEVEL
from tests.core.coordination.campaign import HOUR_MS, Campaign

CRASH = c.TermEnd.SESSION_EXPIRED
HEARTBEAT_TIMEOUT_S = 120


class Race:
    """``plan(race, replica)`` returns a term's seconds and its end, or nothing if the term lasts.

    ``restart(deaths)`` is the supervisor's delay. ``kills`` has (second, replica), and ``outages`` (second, length).
    The leader blocks its event loop for ``blocks`` seconds in each round.
    """

    def __init__(
        self, plan=lambda *_: None, replicas=3, restart=lambda _: 2, kills=(), outages=(), blocks=0, grace=1,
        level=LEVEL, twins=False,
    ):  # fmt: skip
        self.world = Campaign(level, twins=twins)
        self.random = random.Random(0)
        self.pages = []  # the seconds at which an alert began
        self._restart, self._grace = restart, grace
        self._agenda, self._order = [], itertools.count()
        self._live, self._backoffs, self._deaths = {}, {}, [0] * replicas
        for replica in range(replicas):
            self._after(replica / 10, self._join, replica)
        for second, replica in kills:
            self._after(second, self._kill, [replica])
        for second, length in outages:
            self._after(second, self._kill, range(replicas), length)
        if blocks > HEARTBEAT_TIMEOUT_S:
            for second in range(100, 3_400, blocks + 10):
                self._after(second + HEARTBEAT_TIMEOUT_S, lambda: self.world.report(self.world.leader, "x"))
                self._after(second + blocks, lambda: self.world.report(self.world.leader))
        self._after(3_000, lambda: self.world.do(c.RenewSessions(sessions=tuple(self._live))))
        self._after(3_600, lambda: None)
        self._run(plan)

    @property
    def now(self):
        return self.world.now_ms / 1_000

    def _after(self, seconds, action, *arguments):
        heapq.heappush(self._agenda, (self.world.now_ms + round(seconds * 1_000), next(self._order), action, arguments))

    def _run(self, plan):
        token, was_alerting = 0, False
        while self.world.now_ms < HOUR_MS:
            self._step()
            row = self.world.row
            if (term := row.current_term) and term.token != token and term.session in self._live:
                token = term.token
                if ending := plan(self, self._live[term.session]):
                    self._after(ending[0], self._end, term.session, *ending)
            if row.alerting and not was_alerting:
                self.pages.append(self.now)
            was_alerting = row.alerting

    def _step(self):
        due_ms = self.world.machine.next_deadline_ms()
        if due_ms is not None and due_ms < self._agenda[0][0]:
            self.world.now_ms = max(self.world.now_ms, due_ms)
            self.world.do(c.Tick())
        else:
            self.world.now_ms, _, action, arguments = heapq.heappop(self._agenda)
            action(*arguments)

    def _join(self, replica):
        stream = {"connection": "c", "node": "n", "disconnect_grace_ms": self._grace * 1_000}
        session = self.world.do(c.OpenSession(tenant="t", suffix="x", ttl_ms=HOUR_MS, **stream)).session
        self._live[session] = replica
        self.world.acquire(session)

    def _end(self, session, seconds, end):
        if end is CRASH:
            self._kill([self._live[session]])
            return
        self.world.release(end)
        restarts_backoff = end is c.TermEnd.RETURNED or seconds >= 60
        self._backoffs[session] = 1 if restarts_backoff else min(30, 2 * self._backoffs.get(session, 0.5))
        self._after(max(1, self._backoffs[session] - seconds), self.world.acquire, session)

    def _kill(self, replicas, away=0):
        for session, replica in list(self._live.items()):
            if replica in replicas:
                del self._live[session]
                self.world.do(c.DetachSession(session=session, connection="c"))
                self._after(away or self._restart(self._deaths[replica]), self._join, replica)
                self._deaths[replica] += 1
