"""An HTTP server that counts the soak's effects without asking Tenure. It deduplicates nothing."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable


class Receiver:
    def __init__(self) -> None:
        self.effects: Counter[tuple[str, int]] = Counter()  # by occurrence and turn
        self.by_agent: Counter[str] = Counter()
        self.senders: defaultdict[str, set[str]] = defaultdict(set)  # by occurrence

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one ``POST /AGENT/OCCURRENCE/TURN``."""
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            head = await reader.readuntil(b"\r\n\r\n")
            _, agent, occurrence, turn = head.decode().split()[1].split("/")
            self.add(agent, occurrence, int(turn))
            writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")

    def add(self, agent: str, occurrence: str, turn: int) -> None:
        self.effects[occurrence, turn] += 1
        self.by_agent[agent] += 1
        self.senders[occurrence].add(agent)

    def count_duplicates(self) -> int:
        return self.effects.total() - len(self.effects)

    def count_missing(self, finished: Iterable[str], turns: int) -> int:
        return sum((occurrence, turn) not in self.effects for occurrence in finished for turn in range(turns))

    def count_hand_overs(self, language: str) -> int:
        """Return how often a loop has continued on another agent. An agent's name starts with its language."""
        return sum(len(agents) - 1 for agents in self.senders.values() if min(agents).startswith(language))
