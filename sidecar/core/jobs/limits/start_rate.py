"""The cluster-wide limit on how fast runs start.

Rules
  * At most ``starts_per_second_max`` runs start in any sliding second, and at most a tenth of that in each 100 ms step.
  * If several tenants have jobs, a tenth of the rate is reserved for tenants that have not started a run recently. They
    can use it immediately, so a tenant that saturates the rate does not delay them.
"""

from __future__ import annotations

from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.snapshot import Saved, Value

STEP_MS = 100
# Starts are counted in intervals of ``STEP_MS``. Any period of one second overlaps at most this many intervals.
WINDOW_STEPS = 11

Started = tuple[int, int]  # (cluster time // STEP_MS, the number of runs that started in that step)


STARTED = Value[list[Started]](6, list[Started], [])


class StartRate(Part):
    """Counts run starts per step of cluster time. The counts of the latest steps are replicated state."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._tenants = context.part(Tenants)
        started = context.stored.value(STARTED)
        self.started = list(started)

    def collect_state(self) -> Saved:
        return {STARTED: list(self.started)}

    def allowance(self, tenant: str = "") -> int:
        """Return how many runs of this tenant may start now."""
        step = self._context.now_ms // STEP_MS
        left = self._left_at(step)
        if left <= 0 and tenant and self._reserve() and self._tenants.has_been_quiet(tenant):
            left = self._context.limits.starts_per_second_max - self._in_window(step)
        return max(0, left)

    def count_start(self) -> None:
        """Count a run that starts now."""
        step = self._context.now_ms // STEP_MS
        if self.started and self.started[-1][0] == step:
            self.started[-1] = (step, self.started[-1][1] + 1)
        else:
            self.started = [each for each in self.started if each[0] > step - WINDOW_STEPS]
            self.started.append((step, 1))

    def next_ms(self) -> int:
        """Return the next cluster time at which a run may start. Call this only when no run may start now."""
        step = self._context.now_ms // STEP_MS
        later = range(step + 1, step + WINDOW_STEPS)
        return STEP_MS * next((each for each in later if self._left_at(each) > 0), step + WINDOW_STEPS)

    def _left_at(self, step: int) -> int:
        """Return how many runs may start in the time step ``step``, assuming that no more runs start until then."""
        per_second = self._context.limits.starts_per_second_max - self._reserve()
        in_step = dict(self.started).get(step, 0)
        return min(-(-per_second * STEP_MS // 1_000) - in_step, per_second - self._in_window(step))

    def _in_window(self, step: int) -> int:
        return sum([count for each, count in self.started if each > step - WINDOW_STEPS])

    def _reserve(self) -> int:
        limit = self._context.limits.starts_per_second_max
        shared = self._tenants.fairness_enabled and len(self._tenants.usage["jobs"].used) > 1
        return max(1, limit // 10) if shared and limit > 1 else 0
