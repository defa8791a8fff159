"""Sends the tries of one request id in a bad order, and records what they and the cluster report.

The sender also plays the slow path. A gRPC timeout counts from the call's arrival, so a sidecar cannot tell a try that
was held back from one that is sent late. The sender therefore sends such a try after its retries, and sometimes cancels
it at once, as the client that had timed out would.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable

import tenure

from chaos.checking.tries import is_final
from chaos.history import Look, TriedRequest, Try
from chaos.tries.calls import RETRY_S, TIMEOUT_S, Voters
from chaos.tries.cases import CASES

# A sidecar shortens a wait to the deadline of its try, so the tries of one request can wait for different times.
_TIMEOUTS_S = (0.005, 0.03, 0.3, 1.0, TIMEOUT_S, TIMEOUT_S)
_WAITS_MS = (0, 0, 200, 1_500)


async def send_requests(
    voters: Voters, senders: int, record: Callable[[TriedRequest], None], is_over: Callable[[], bool]
) -> None:
    """Send requests of each case in turn, ``senders`` at a time.

    The cause of the rejection ends after the first final answer. In every second round, it ends at any time instead.
    """
    plans = ((case, is_race) for is_race in itertools.cycle((False, True)) for case in CASES)

    async def send() -> None:
        while not is_over():
            case, is_race = next(plans)
            record(await _Sender(voters, case).run(is_race=is_race))

    await asyncio.gather(*(send() for _ in range(senders)))


class _Sender:
    def __init__(self, voters: Voters, case: str) -> None:
        self._voters = voters
        self._rng = voters.rng
        self._case_name = case
        self._case = CASES[case](voters)
        self._tries: list[Try] = []
        self._looks: list[Look] = []
        self._cause_ended_us = 0

    async def run(self, *, is_race: bool) -> TriedRequest:
        rng = self._rng
        await self._case.prepare()
        self._request = self._case.build_request(rng.choice(_WAITS_MS))
        self._case.voters.sign(self._request)
        final = asyncio.create_task(self._retry_until_final(self._draw_delay_s(2) if is_race else 0))
        # These tries overlap the retries, and may still wait at their sidecars when the cause ends.
        overlapping = [self._try_after(self._draw_delay_s(0.5)) for _ in range(rng.randrange(3))]
        await asyncio.gather(final, self._end_cause(None if is_race else final), *overlapping)
        await self._send_late_tries()
        effect_ended_us = self._voters.now_us()
        if effect := next((each.effect for each in self._tries if each.effect), 0):
            await self._case.end_effect(effect)
            await self._send_late_tries()
        await self._case.clean_up()
        return TriedRequest(
            case=self._case_name,
            subject=self._case.name,
            tries=tuple(self._tries),
            looks=tuple(self._looks),
            cause_ended_us=self._cause_ended_us,
            effect_ended_us=effect_ended_us,
        )

    def _draw_delay_s(self, longest_s: float) -> float:
        return self._rng.random() * self._rng.choice((0.01, 0.2, longest_s))

    async def _retry_until_final(self, delay_s: float) -> None:
        await self._try_after(delay_s)
        while not any(map(is_final, self._tries)):
            if all(each.outcome == "refused" for each in self._tries):
                await self._look()
            await self._try_after(RETRY_S)
        await self._look()

    async def _end_cause(self, after: asyncio.Task[None] | None) -> None:
        await (after or asyncio.sleep(self._draw_delay_s(1)))
        await self._case.end_cause()
        self._cause_ended_us = self._voters.now_us()

    async def _send_late_tries(self) -> None:
        await asyncio.gather(*(self._try_after(self._draw_delay_s(4)) for _ in range(self._rng.randint(1, 3))))
        await self._look()

    async def _try_after(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        voters = self._voters
        node = self._rng.choice(voters.nodes)
        start_us = voters.now_us()
        effect = 0
        error = None
        try:
            async with asyncio.timeout(self._draw_delay_s(0.5) if self._rng.random() < 0.2 else None):
                effect = self._case.read_effect(await voters.send(node, self._request, self._rng.choice(_TIMEOUTS_S)))
        except tenure.TenureError as caught:
            error = caught
        except TimeoutError:
            error = tenure.Indefinite("the try was cancelled", reason="CANCELLED")
        self._tries.append(
            Try(
                node=node,
                start_us=start_us,
                end_us=voters.now_us(),
                outcome="unknown" if isinstance(error, tenure.Indefinite) else "done" if effect else "refused",
                effect=effect,
                error=error.reason if error else "",
                is_lost=error is not None and ("lost_token" in error.facts or "lost_attempt" in error.facts),
            )
        )

    async def _look(self) -> None:
        start_us = self._voters.now_us()
        effects = tuple(await self._case.list_effects())
        self._looks.append(Look(start_us=start_us, end_us=self._voters.now_us(), effects=effects))
