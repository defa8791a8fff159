"""The agents of one tenant whose replicas keep dying, by the rules of the core's deaths.py. It reads no stored row."""

from __future__ import annotations

from typing import NamedTuple

from sidecar.core.commands import OpenSession
from sidecar.core.jobs.runs import deaths


class _Death(NamedTuple):
    at_ms: int
    session: str
    place: tuple[str, str]  # the host and the handler


class DyingAgents:
    def __init__(self) -> None:
        self._opened: dict[str, tuple[int, OpenSession]] = {}
        self._succeeded: set[str] = set()
        self._series: dict[str, list[_Death]] = {}  # by agent, in the order of their latest deaths

    def open(self, session: str, command: OpenSession, now_ms: int) -> None:
        self._opened[session] = (now_ms, command)

    def succeed(self, session: str, handler: str) -> None:
        self._succeeded.add(session)
        opened_ms, command = self._opened[session]
        series = self._series.get(command.agent)
        if series and series[0].at_ms < opened_ms and series[-1].place == (command.host, handler):
            del self._series[command.agent]

    def expire(self, session: str, handler: str, now_ms: int) -> None:
        """Count a session that has expired during a run of the handler."""
        opened_ms, command = self._opened[session]
        current = self._current(now_ms)
        series = current.pop(command.agent, [])
        if session not in self._succeeded and all(each.at_ms < opened_ms for each in series):
            current[command.agent] = [*series, _Death(now_ms, session, (command.host, handler))]
            self._series = dict(list(current.items())[-deaths.AGENTS_MAX :])

    def list_named(self, now_ms: int) -> list[str]:
        """Return the latest dead session of each dying agent."""
        return sorted(series[-1].session for series in self._current(now_ms).values() if len(series) >= 3)

    def _current(self, now_ms: int) -> dict[str, list[_Death]]:
        return {agent: series for agent, series in self._series.items() if now_ms - series[-1].at_ms < deaths.GAP_MS}
