"""Makes tools wait for the input guardrails that run beside the first turn.

A replayed turn overtakes those guardrails, and a tripwire would then cancel a running effect.
"""

from __future__ import annotations

import asyncio
import copy
from typing import Any

import agents

# How long a tool leaves it to the SDK to end a run whose guardrail has failed.
CANCEL_WAIT_S = 1.0


class Guardrails(list[Any]):
    """The input guardrails of a configuration. The SDK runs ``agent.input_guardrails + config.input_guardrails``.

    This list supplies that sum, which lets it watch the agent's guardrails without changing or copying the agent.
    """

    def __init__(self, configured: list[Any]) -> None:
        super().__init__(configured)
        self._ends: list[asyncio.Event] = []
        self._failure: Exception | None = None

    def __bool__(self) -> bool:
        return True  # The SDK would replace a falsy list with a plain one, and `__radd__` would not be called.

    def __radd__(self, of_agent: list[Any]) -> list[Any]:
        return [self._watch(each) for each in (*of_agent, *self)]

    async def wait(self) -> None:
        """Return once all guardrails that have started have passed."""
        for end in self._ends:
            await end.wait()
        if self._failure is not None:
            # The SDK normally cancels this task during the wait, and raises its own error.
            await asyncio.sleep(CANCEL_WAIT_S)
            raise self._failure

    def _watch(self, guardrail: Any) -> Any:
        """Return a copy of a guardrail that notes its start, its end and its failure for `wait`."""

        async def run(*args: Any, **kwargs: Any) -> Any:
            end = asyncio.Event()
            self._ends.append(end)
            try:
                result = await guardrail.run(*args, **kwargs)
                if result.output.tripwire_triggered:
                    self._failure = agents.InputGuardrailTripwireTriggered(result)
                return result
            except BaseException as error:
                self._failure = self._failure or agents.UserError(f"An input guardrail has failed: {error!r}")
                raise
            finally:
                end.set()

        watched = copy.copy(guardrail)
        watched.run = run
        return watched
