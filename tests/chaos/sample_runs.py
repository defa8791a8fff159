"""Histories as a run would leave them, of any length, with their verdicts: something for the report to show."""

from __future__ import annotations

import random
from collections.abc import Iterator

import msgspec

from chaos.history import Belief, DueTime, Effect, Fault, Header, History, Operation, Process, Sample
from chaos.verdict import Finding, Outage, Percentiles, Verdict

SECOND_US = 1_000_000
NODES = ("n1", "n2", "n3")
AGENTS = ("amber", "birch", "cedar", "dune")
# kind, in words, how long it lasts, how long nobody leads, whether it strikes the leader
KINDS = (
    ("kill-leader", "The leading sidecar was killed (kill -9) and started again", 4.0, 0.35),
    ("isolate-leader", "The leading sidecar was cut off from the others", 6.0, 0.9),
    ("stop-agent", "An agent that held a lease stood still for longer than its ttl", 5.0, 0.0),
    ("slow-disk", "Every write to one disk took 300 ms", 6.0, 0.0),
    ("power-cut", "All sidecars lost power at once", 3.0, 2.4),
)


class Maker:
    """Plays a run: who leads, who holds what, how long each answer takes."""

    def __init__(self, *, seed: int, duration_s: float, rate_hz: float, faults: int, leases: int = 5) -> None:
        self.random = random.Random(seed)
        self.duration_us = int(duration_s * SECOND_US)
        self.rate_hz = rate_hz
        self.subjects = [f"lease/crawl-{number}" for number in range(leases)]
        self.faults = [self._fault(number, faults) for number in range(faults)]
        self.header = Header(
            scenario="three-nodes-all-faults", about="Every kind of fault once, under a steady load", seed=seed,
            command=f"python -m chaos live three-nodes-all-faults --seed {seed}", started_wall_ms=1_793_600_000_000,
            started_us=7, nodes=NODES, cluster="three sidecars on this machine, TLS, real disks",
            versions={"tenure": "0.1.0", "python": "3.11.7"}, settings={"rate_hz": rate_hz, "agents": len(AGENTS)},
        )  # fmt: skip

    def _fault(self, number: int, of: int) -> Fault:
        kind, about, lasts_s, _ = KINDS[number % len(KINDS)]
        from_us = int((number + 0.5 + self.random.random() * 0.2) * self.duration_us / of)
        until_us = from_us + int(min(lasts_s * SECOND_US, 0.6 * self.duration_us / of))
        holder = self.subjects[0] if kind == "stop-agent" else ""
        target = AGENTS[0] if holder else ",".join(NODES) if kind == "power-cut" else NODES[number % 3]
        return Fault(
            number=number, kind=kind, target=target, from_us=from_us, until_us=until_us, about=about,
            hit_leader=self._leaderless_us(number) > 0, hit_holder=holder,
        )  # fmt: skip

    def _leaderless_us(self, number: int) -> int:
        return int(KINDS[number % len(KINDS)][3] * SECOND_US * (1 + (number * 7 % 5) / 5))

    def history(self) -> History:
        return History(
            header=self.header,
            operations=list(self.operations()),
            beliefs=sorted(self.beliefs(), key=lambda each: each.from_us),
            faults=self.faults,
            processes=[Process(name=name, kind="agent", from_us=0) for name in AGENTS],
            samples=list(self.samples()),
            due_times=list(self.due_times()),
            effects=list(self.effects()),
        )

    def operations(self) -> Iterator[Operation]:
        step_us = int(SECOND_US / self.rate_hz)
        for number in range(int(self.duration_us / step_us)):
            intended_us = number * step_us
            wait_us = self._wait_us(intended_us)
            late_us = int(self.random.lognormvariate(0, 0.5) * 3_000)
            lost = wait_us > SECOND_US and self.random.random() < 0.5
            action, subject, said = self._ask(number)
            yield Operation(
                client=f"{AGENTS[number % len(AGENTS)]}.{number // 4 % 8}", number=number // 32, action=action,
                subject=subject, node=NODES[number % 3], intended_us=intended_us, start_us=intended_us + 40,
                end_us=intended_us + SECOND_US if lost else intended_us + late_us + wait_us,
                outcome="unknown" if lost else "refused" if said == "held" else "done", token=number % 97 + 1,
                state=said, error="DEADLINE_EXCEEDED: no answer within 1 s" if lost else "",
            )  # fmt: skip

    def _wait_us(self, at_us: int) -> int:
        """Until somebody leads again."""
        for fault in self.faults:
            if fault.from_us <= at_us < fault.from_us + self._leaderless_us(fault.number):
                return fault.from_us + self._leaderless_us(fault.number) - at_us
        return 0

    def _ask(self, number: int) -> tuple[str, str, str]:
        subject = self.random.choices(self.subjects, range(len(self.subjects), 0, -1))[0]
        return self.random.choice([
            ("look", subject, ""), ("look", subject, ""), ("acquire", subject, ""), ("acquire", subject, "held"),
            ("release", subject, ""), ("begin", f"record/{number}", "new"), ("complete", f"record/{number}", ""),
            ("read", "switch/digest", ""),
        ])  # fmt: skip

    def beliefs(self) -> Iterator[Belief]:
        for place, subject in enumerate(self.subjects):
            at_us = 200_000
            token = 0
            while at_us < self.duration_us:
                until_us = at_us + int(self.random.uniform(0.5, 6 + 3 * place) * SECOND_US)
                agent = self.random.choice(AGENTS)
                token += 1
                yield Belief(
                    client=f"{agent}.0", subject=subject, token=token, from_us=at_us,
                    until_us=min(until_us, self.duration_us),
                )  # fmt: skip
                at_us = until_us + self._wait_us(until_us) + self.random.randrange(2_000, 60_000)

    def samples(self) -> Iterator[Sample]:
        for at_us in range(0, self.duration_us, SECOND_US // 4):
            term = 1
            leader = NODES[0]
            down: set[str] = set()
            for fault in self.faults:
                if fault.from_us > at_us:
                    break
                if fault.hit_leader:
                    term = term + 1
                    leader = NODES[(fault.number + 1) % 3]
                    leader = "" if at_us < fault.from_us + self._leaderless_us(fault.number) else leader
                if at_us < (fault.until_us or 0) and fault.kind in ("kill-leader", "power-cut"):
                    down = set(fault.target.split(",")) if not leader or fault.kind == "kill-leader" else set()
            for node in NODES:
                if node in down:
                    yield Sample(at_us=at_us, node=node, up=False)
                else:
                    role = "leader" if node == leader else "follower" if leader else "candidate"
                    yield Sample(at_us=at_us, node=node, up=True, role=role, term=term, leader=leader, ready=True)

    def due_times(self) -> Iterator[DueTime]:
        for ms in range(2_000, self.duration_us // 1000 - 5_000, 5_000):
            due_ms = self.header.started_wall_ms + ms
            yield DueTime(job="digest", due_ms=due_ms, outcomes=("succeeded",), expected_us=ms * 1000)

    def effects(self) -> Iterator[Effect]:
        for due in self.due_times():
            for part in range(4):
                at_us = due.expected_us + (part + 1) * 10_000
                yield Effect(
                    agent="amber.0", job=due.job, due_ms=due.due_ms, attempt=1, token=due.expected_us, part=part,
                    parts=4, at_us=at_us,
                )  # fmt: skip

    def verdict(self, history: History) -> Verdict:
        outages = [
            Outage(
                fault=fault.number, kind=fault.kind, leaderless_us=self._leaderless_us(fault.number) or None,
                holderless_us=5_200_000 + 10_000 * fault.number if fault.hit_holder else None,
            )
            for fault in self.faults
        ]  # fmt: skip
        looked_at = {"operations": len(history.operations), "grants": len(history.beliefs), "due times": 22}
        return Verdict(outages=tuple(outages), latencies=latencies(history.operations), looked_at=looked_at)


def latencies(operations: list[Operation]) -> dict[str, Percentiles]:
    by_action: dict[str, list[int]] = {}
    for each in operations:
        if each.end_us is not None and each.outcome != "unknown":
            by_action.setdefault(each.action, []).append(each.end_us - each.intended_us)
    return {
        action: Percentiles(
            count=len(times), p50_us=times[len(times) // 2], p99_us=times[len(times) * 99 // 100], worst_us=times[-1]
        )
        for action, times in ((action, sorted(found)) for action, found in sorted(by_action.items()))
    }


def clean(seed: int = 1, *, duration_s: float = 120, rate_hz: float = 100, faults: int = 5) -> tuple[History, Verdict]:
    """A run in which every promise was kept."""
    maker = Maker(seed=seed, duration_s=duration_s, rate_hz=rate_hz, faults=faults)
    history = maker.history()
    return history, maker.verdict(history)


def broken(seed: int = 2) -> tuple[History, Verdict]:
    """One with a broken promise of each sort, and one subject that nobody could decide."""
    history, verdict = clean(seed)
    belief = next(each for each in history.beliefs if each.subject == "lease/crawl-0" and each.from_us > 30 * SECOND_US)
    second = msgspec.structs.replace(
        belief, client="dune.3", token=belief.token + 1, from_us=belief.from_us + 300_000, until_us=belief.until_us + 9
    )
    history.beliefs.insert(history.beliefs.index(belief) + 1, second)
    near = [each for each in history.operations if each.subject == belief.subject and each.start_us > second.from_us]
    writes = [each for each in history.operations if each.action == "complete" and each.start_us > 70 * SECOND_US]
    history.effects.remove(next(each for each in history.effects if each.due_ms == history.due_times[17].due_ms))
    findings = (
        Finding(
            kind="two-holders", count="twice", subject=belief.subject, at_us=second.from_us,
            text=f"{belief.client} and dune.3 both acted as the holder of crawl-0 for 1.2 seconds",
            operations=tuple((each.client, each.number) for each in near[:2]),
        ),
        Finding(
            kind="lost-write", count="never", subject=writes[0].subject, at_us=writes[0].start_us,
            text="A result that was confirmed as stored was gone when it was asked for again",
            operations=((writes[0].client, writes[0].number),),
        ),
        Finding(
            kind="half-done", count="partially", subject="job/digest", at_us=history.due_times[17].expected_us,
            text="The work of a due time was reported as done, and only 3 of its 4 parts were there",
        ),
    )  # fmt: skip
    undecided = ("lease/crawl-3: more than 2,000,000 states after 41 operations at once",)
    return history, msgspec.structs.replace(verdict, findings=findings, undecided=undecided)


def empty() -> tuple[History, Verdict]:
    """A run that ended before anybody had asked for anything."""
    return History(header=Maker(seed=3, duration_s=1, rate_hz=1, faults=0).header), Verdict()
