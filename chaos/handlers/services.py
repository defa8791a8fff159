"""The outside world of a generated handler: it answers steps, receives effects and injects the planned faults."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable

import tenure
from tenure._api.run import state_of
from tenure.testing._explore.scenario import Crash

from chaos.handlers.events import Event, Kind
from chaos.handlers.trees import Call, Case, Effect, Fault, checksum


class Rejection(tenure.NotDone):
    pass


class BatchFailed(Exception):
    pass


ERROR_TYPES = {"reject": Rejection, "defer": tenure.NotNow, "lose": TimeoutError, "time_out": TimeoutError}


def describe_error(error: Exception) -> str:
    """Return an error's data. A replay must therefore bring back both its type and its data."""
    if isinstance(error, tenure.ApprovalRejected):
        return "denied"
    return str(error) if type(error) in (BatchFailed, ConnectionRefusedError, *ERROR_TYPES.values()) else "other"


def read_answer(result: object) -> str:
    """Unwrap an answer that cannot be stored."""
    return str(result() if callable(result) else result)


class Sequence:
    """Returns 1, 2, 3 and so on. Unlike `itertools.count`, it can be pickled."""

    last = 0

    def __call__(self) -> int:
        self.last += 1
        return self.last


class Services:
    """The state that outlives an attempt."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.events: list[Event] = []
        self.attempts = 0
        self.visits: Counter[tuple[str, str]] = Counter()
        self.endings = iter(case.endings)
        self.next_number = Sequence()
        self.next_moment = Sequence()


class Process:
    """One attempt's access to the services, which ends when it is killed."""

    def __init__(self, services: Services, run: tenure.Run, on_kill: Callable[[], None]) -> None:
        services.attempts += 1
        self.attempt = services.attempts
        self.case = services.case
        self.is_dead = False
        self.lock = threading.RLock()
        self._services = services
        self.job = run.job
        self.connection = state_of(run).connection
        self._stopping = state_of(run).stopping
        self._on_kill = on_kill

    def check_alive(self) -> None:
        if self.is_dead:
            raise Crash

    def note(self, kind: Kind, function: str = "", site: str = "", value: str = "", answer: str = "") -> None:
        with self.lock:
            self.check_alive()
            self._services.events.append(Event(self.attempt, kind, function, site, value, answer))

    def kill(self) -> None:
        with self.lock:
            self.note("killed")
            self.is_dead = True
        self._on_kill()
        raise Crash

    def pass_moment(self) -> None:
        self.check_alive()
        moment = self._services.next_moment()
        if moment in self.case.stops:
            self.note("stopping")
            self._stopping.wants_hand_over = True
        if moment in self.case.kills:
            self.kill()

    def count_ticks(self, what: str) -> int:
        """Return how long something takes. That differs between attempts, so a replay has another natural order."""
        return checksum(f"{self.case.timing} {self.attempt} {what}") % 4

    def request(self, node: Call, function: str, site: str, value: str) -> tuple[str, Fault]:
        """Return a new answer and the fault that came with it, or raise it as an error."""
        with self.lock:
            self.check_alive()
            fault = self._take_fault(node, function, site)
            number = self._services.next_number()
            if fault == "kill_before":
                self.kill()
            if isinstance(node, Effect) and fault in ("", "lose", "kill_after"):
                self.note("received", function, site, value, f"ok{number}")
            if fault == "kill_after":
                self.kill()
            answer = f"{fault if fault in ERROR_TYPES else 'ok'}{number}"
            self.note("answered", function, site, value, answer)
            if fault == "defer":  # A deferral alone does not prove that an effect has not happened.
                raise tenure.NotNow(answer) from Rejection(answer)
            if fault in ERROR_TYPES:
                raise ERROR_TYPES[fault](answer)
            if fault == "unstorable":
                self.note("unstorable", function, site, value)
            return answer, fault

    def _take_fault(self, node: Call, function: str, site: str) -> Fault:
        visit = self._services.visits[function, site]
        self._services.visits[function, site] += 1
        return node.faults[visit] if visit < len(node.faults) and site.endswith(node.victim) else ""

    def find_receipt(self, node: Effect, site: str, value: str = "") -> str | None:
        return find_receipt(self._services.events, node, site, value)

    def end(self) -> None:
        ending = next(self._services.endings, None)
        if ending == "kill":
            self.kill()
        if ending is not None:
            raise tenure.NotNow("own") if ending == "defer" else Rejection("own")


def find_receipt(events: list[Event], node: Effect, site: str, value: str) -> str | None:
    received = (each for each in events if each.kind == "received" and each.call[:2] == (node.function, site))
    return next((each.answer for each in received if node.keyed or each.value == value), None)
