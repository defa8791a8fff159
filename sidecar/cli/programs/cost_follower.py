"""Charges a run with the costs that its program writes, and stops the program when a budget is exhausted."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from sidecar.cli.programs.cost_file import READ_BYTES_MAX
from sidecar.cli.programs.run_process import RunProcess

if TYPE_CHECKING:
    import tenure

POLL_S = 0.1
# The time between SIGTERM and SIGKILL. It is short, because the program may still be spending.
GRACE_S = 2.0
# The most reads after the program has exited. A process that it left behind may write without end.
FINAL_READS_MAX = 256


class CostFollower:
    """Follows the program's cost file for the duration of an ``async with`` block."""

    def __init__(self, run: tenure.Run, process: RunProcess) -> None:
        from tenure._api.run import state_of

        self._account = state_of(run).account
        self._process = process
        self._file = process.costs
        self._stopped_by: tenure.OverBudget | None = None

    async def __aenter__(self) -> CostFollower:
        self._task = asyncio.create_task(self._follow())
        return self

    async def __aexit__(self, *_: object) -> None:
        # Nothing here is awaited, so that a cancellation cannot lose the last costs.
        self._task.cancel()
        self._read_remaining()
        self._charge()
        if any(estimate := self._file.estimate_malformed()):
            self._account.count_cause("no_usage")
            self._account.charge(*estimate, in_doubt=True)

    def _read_remaining(self) -> None:
        for _ in range(FINAL_READS_MAX):
            has_more = self._file.read(final=True)
            if not has_more:
                return
        self._file.warn(f"over {FINAL_READS_MAX * READ_BYTES_MAX:,} bytes were unread when the command exited")

    def raise_if_stopped(self) -> None:
        """Raise OverBudget if an exhausted budget has stopped the program."""
        if self._stopped_by is None:
            return
        # The error states the amount that the next attempt needs. A checkpoint since the stop lowers that amount,
        # so check the budget again for an up-to-date error.
        current_error = self._charge()
        raise current_error or self._stopped_by

    async def _follow(self) -> None:
        """Charge new costs until this task is cancelled. Stop the program once, when a budget is first exhausted."""
        while True:
            more = self._file.read()
            exhausted = self._charge()
            if exhausted is not None and self._stopped_by is None and self._process.is_running:
                self._stopped_by = exhausted
                self._process.stop(GRACE_S)
            await asyncio.sleep(0 if more else POLL_S)

    def _charge(self) -> tenure.OverBudget | None:
        """Charge the costs that were read since the last call. Return the error if a budget is exhausted."""
        import tenure

        try:
            self._account.spend(*self._file.take())
        except tenure.OverBudget as error:
            return error
        return None
