"""A server that does one thing at a time, and clients that ask it many at once: their histories are right.

Everything has one moment at which it takes effect, between its start and its end. Answers are lost, clients stop in the
middle, and what they had ends by itself some time later.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from chaos.history import Belief, Operation

Answer = dict[str, Any]
# Yields what is asked next, or None to stop in the middle; is sent what was told.
Doing = Generator[Answer | None, Any, None]


# What a client says, by action; all else is told.
ASKED = {
    "release": ("token",),
    "check": ("token",),
    "complete": ("attempt", "value"),
    "fail": ("attempt", "value", "state"),
    "set": ("state",),
    "clear": ("value",),
}


@dataclass
class Server:
    """One lease, record or switch of each name. Tokens and ids come from one counter, which others use as well."""

    counter: int = 0
    leases: dict[str, tuple[int, str]] = field(default_factory=dict)
    records: dict[str, tuple[str, int, str, str]] = field(default_factory=dict)  # phase, attempt, value, owner
    switches: dict[str, tuple[str, str]] = field(default_factory=dict)

    def take(self) -> int:
        self.counter += 1
        return self.counter

    def acquire(self, subject: str, session: str) -> Answer:
        token, owner = self.leases.get(subject, (0, ""))
        if token and owner != session:
            return {"outcome": "refused", "state": "held", "token": token}
        if not token:
            self.leases[subject] = (token := self.take(), session)
        return {"token": token}

    def release(self, subject: str, session: str, token: int) -> Answer:
        if self.leases.get(subject) == (token, session):
            del self.leases[subject]
        return {}

    def look(self, subject: str, session: str) -> Answer:
        return {"token": self.leases.get(subject, (0, ""))[0]}

    def check(self, subject: str, session: str, token: int) -> Answer:
        return {"state": "current" if self.leases.get(subject, (0, ""))[0] == token else "stale"}

    def begin(self, subject: str, session: str) -> Answer:
        phase, attempt, value, _ = self.records.get(subject, ("retryable", 0, "", ""))
        if phase != "retryable":
            return {"state": phase, "attempt": attempt, "value": value}
        self.records[subject] = ("in_progress", attempt + 1, "", session)
        return {"state": "new", "attempt": attempt + 1}

    def complete(self, subject: str, session: str, attempt: int, value: str) -> Answer:
        return self._end(subject, session, attempt, ("completed", attempt, value, session))

    def fail(self, subject: str, session: str, attempt: int, value: str, state: str) -> Answer:
        phase = "failed" if state == "final" else "retryable"
        return self._end(subject, session, attempt, (phase, attempt, value if state == "final" else "", session))

    def _end(self, subject: str, session: str, attempt: int, ended: tuple[str, int, str, str]) -> Answer:
        if self.records.get(subject) not in (("in_progress", attempt, "", session), ended):
            return {"outcome": "refused"}
        self.records[subject] = ended
        return {}

    def read(self, subject: str, session: str) -> Answer:
        if subject.startswith("switch/"):
            switch, mode = self.switches.get(subject, ("", ""))
            return {"value": switch, "state": mode}
        phase, attempt, value, _ = self.records.get(subject, ("absent", 0, "", ""))
        return {"state": phase, "attempt": attempt, "value": value}

    def set(self, subject: str, session: str, state: str) -> Answer:
        if state == "pause" and self.switches.get(subject, ("", ""))[1] == "kill":
            return {"outcome": "refused"}
        self.switches[subject] = (f"k{self.take()}", state)
        return {"value": self.switches[subject][0]}

    def clear(self, subject: str, session: str, value: str) -> Answer:
        if self.switches.get(subject, ("", ""))[0] != value:
            return {"outcome": "refused"}
        del self.switches[subject]
        return {}

    def ask(self, operation: Operation) -> Answer:
        """The answer to an operation that was asked elsewhere."""
        asked = {name: getattr(operation, name) for name in ASKED.get(operation.action, ())}
        answer: Answer = getattr(self, operation.action)(operation.subject, operation.session, **asked)
        return {"outcome": "done", **answer}

    def end(self, number: int, becomes: str) -> None:
        """A grant of that token ends by itself; or, when it says what it becomes, an attempt of that number."""
        if becomes:
            for subject, (phase, attempt, _, owner) in list(self.records.items()):
                if attempt == number and phase == "in_progress":
                    self.records[subject] = (becomes, attempt, "", owner)
        else:
            self.leases = {subject: held for subject, held in self.leases.items() if held[0] != number}

    def end_session(self, session: str, policy: str) -> None:
        for subject, (_, owner) in list(self.leases.items()):
            if owner == session:
                del self.leases[subject]
        for subject, (phase, attempt, _, owner) in list(self.records.items()):
            if owner == session and phase == "in_progress":
                self.records[subject] = (policy, attempt, "", owner)


class Run:
    """``rate``: operations of a client in a second. ``lost``: the share of answers that never come."""

    def __init__(self, rng: random.Random, subjects: list[str], clients: int, *, lost: float, latency_us: int) -> None:
        self.rng = rng
        self.subjects = subjects
        self.lost = lost
        self.latency_us = latency_us
        self.server = Server()
        self.operations: list[Operation] = []
        self.beliefs: list[Belief] = []
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self.now_us = 0
        self._clients = clients

    def run(self, count: int) -> None:
        for number in range(self._clients):
            self._next(f"c{number}", 0, self._life(f"c{number}", 0), None)
        while self._events and len(self.operations) < count:
            self.now_us, _, happens = heapq.heappop(self._events)
            happens()

    def at(self, delay_us: int, happens: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now_us + delay_us, self.rng.getrandbits(60), happens))

    def _next(self, client: str, life: int, doing: Doing, told: Operation | None) -> None:
        """Let a client go on after an answer. When none came, its session ends some time later, and it begins anew."""
        asked = None if told is not None and told.outcome == "unknown" else doing.send(told)
        if asked is None:
            policy = self.rng.choice(("retryable", "unknown"))
            session = f"{client}/{life}"
            self.at(self.rng.randrange(1, 5 * self.latency_us), lambda: self.server.end_session(session, policy))
            self.at(1, lambda: self._next(client, life + 1, self._life(client, life + 1), None))
        else:
            self.at(self.rng.randrange(1, self.latency_us), lambda: self._ask(client, life, doing, dict(asked)))

    def _ask(self, client: str, life: int, doing: Doing, asked: Answer) -> None:
        start_us = self.now_us
        session = f"{client}/{life}"
        action = asked.pop("action")
        subject = asked.pop("subject")
        number = len(self.operations)
        answer = Answer()
        self.operations.append(
            Operation(
                client=client,
                number=number,
                action=action,
                subject=subject,
                node="n1",
                session=session,
                intended_us=start_us,
                start_us=start_us,
                **asked,
            )
        )

        def take_effect() -> None:
            answer.update(getattr(self.server, action)(subject, session, **asked))

        def end() -> None:
            told = self.operations[number]
            if self.rng.random() >= self.lost:
                told = replace(told, **{"outcome": "done", "end_us": self.now_us, **answer})
            self.operations[number] = told
            self._next(client, life, doing, told)

        effect_us = self.rng.randrange(1, self.latency_us)
        self.at(effect_us, take_effect)
        self.at(self.rng.randrange(effect_us + 1, 2 * self.latency_us), end)

    def _life(self, client: str, life: int) -> Doing:
        """Yield a client's operations in sequence, until it stops during one."""
        rng = self.rng
        while True:
            subject = rng.choice(self.subjects)
            kind = subject.partition("/")[0]
            if kind == "lease":
                yield from self._use_lease(subject)
            elif kind == "record":
                told = yield {"action": rng.choice(("begin", "begin", "read")), "subject": subject}
                if told.state == "new" and rng.random() < 0.1:
                    yield None
                if told.state == "new":
                    ask = {"subject": subject, "attempt": told.attempt, "value": f"{client}/{life}/{told.attempt}"}
                    how = rng.choice(("complete", "retryable", "retryable", "retryable", "final"))
                    yield ask | ({"action": how} if how == "complete" else {"action": "fail", "state": how})
            else:
                told = yield {"action": "read", "subject": subject}
                if told.value and rng.random() < 0.5:
                    yield {"action": "clear", "subject": subject, "value": told.value}
                else:
                    yield {"action": "set", "subject": subject, "state": rng.choice(("pause", "kill"))}

    def _use_lease(self, subject: str) -> Doing:
        rng = self.rng
        if rng.random() < 0.3:
            yield {"action": "look", "subject": subject}
            return
        told = yield {"action": "acquire", "subject": subject}
        if told.outcome != "done":
            return
        from_us = self.now_us
        if rng.random() < 0.3:
            yield {"action": "check", "subject": subject, "token": told.token}
        until_us = self.now_us
        self.beliefs.append(
            Belief(client=told.client, subject=subject, token=told.token, from_us=from_us, until_us=until_us)
        )
        if rng.random() < 0.2:
            yield None
        yield {"action": "release", "subject": subject, "token": told.token}
