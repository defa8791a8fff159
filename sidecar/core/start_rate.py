"""The start rate: in every second, on whatever boundary, at most so many runs start, and a tenth of it in 100 ms.

Where several tenants have jobs, the last tenth is for those that have started nothing lately, and at once: a tenant
that starts all it can costs the others no time. Before feature level 2, there is no such reserve.
"""

from __future__ import annotations

from sidecar.core.context import Context
from sidecar.core.part import Part
from sidecar.core.snapshot import Saved, Value
from sidecar.core.tenants import Tenants

STEP_MS = 100
# Any second touches at most so many steps.
WINDOW_STEPS = 11

Started = tuple[int, int]  # the number of a step (cluster time / STEP_MS), and how many runs started in it


STARTED = Value[list[Started]](6, list[Started], [])


class StartRate(Part):
    """Counts starts by steps of cluster time. The counts of the last steps are state."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._tenants = context.part(Tenants)
        started = context.stored.value(STARTED)
        self.started = list(started)

    def saved(self) -> Saved:
        return {STARTED: list(self.started)}

    def allowance(self, tenant: str = "") -> int:
        """How many runs may start now, if they are this tenant's."""
        step = self._context.now_ms // STEP_MS
        left = self._left_at(step)
        if left <= 0 and tenant and self._reserve() and self._tenants.has_been_quiet(tenant):
            left = self._context.limits.starts_per_second_max - self._in_window(step)
        return max(0, left)

    def note(self) -> None:
        """A run starts now."""
        step = self._context.now_ms // STEP_MS
        if self.started and self.started[-1][0] == step:
            self.started[-1] = (step, self.started[-1][1] + 1)
        else:
            self.started = [each for each in self.started if each[0] > step - WINDOW_STEPS]
            self.started.append((step, 1))

    def next_ms(self) -> int:
        """The first cluster time after now at which a run may start. To be asked when none may now."""
        step = self._context.now_ms // STEP_MS
        later = range(step + 1, step + WINDOW_STEPS)
        return STEP_MS * next((each for each in later if self._left_at(each) > 0), step + WINDOW_STEPS)

    def _left_at(self, step: int) -> int:
        """Should nothing more start until then."""
        per_second = self._context.limits.starts_per_second_max - self._reserve()
        in_step = dict(self.started).get(step, 0)
        return min(-(-per_second * STEP_MS // 1_000) - in_step, per_second - self._in_window(step))

    def _in_window(self, step: int) -> int:
        return sum([count for each, count in self.started if each > step - WINDOW_STEPS])

    def _reserve(self) -> int:
        limit = self._context.limits.starts_per_second_max
        crowded = self._tenants.fair and len(self._tenants.rooms["jobs"].used) > 1
        return max(1, limit // 10) if crowded and limit > 1 else 0
