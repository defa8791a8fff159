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
        if left > 0:
            return left
        may_use_reserve = bool(tenant) and self._reserve() > 0 and self._tenants.has_been_quiet(tenant)
        if may_use_reserve:
            # The regular part of the rate is used up, so count against the whole rate, which includes the reserve.
            left = self._context.limits.starts_per_second_max - self._in_window(step)
        return max(0, left)

    def count_start(self) -> None:
        """Count a run that starts now."""
        step = self._context.now_ms // STEP_MS
        if self.started:
            last_step, count = self.started[-1]
            if last_step == step:
                self.started[-1] = (step, count + 1)
                return
        # This is the first start of a new step, so drop the steps that have left the sliding second.
        self.started = [(earlier, count) for earlier, count in self.started if earlier > step - WINDOW_STEPS]
        self.started.append((step, 1))

    def next_ms(self) -> int:
        """Return the next cluster time at which a run may start. Call this only when no run may start now."""
        step = self._context.now_ms // STEP_MS
        for later in range(step + 1, step + WINDOW_STEPS):
            if self._left_at(later) > 0:
                return later * STEP_MS
        return (step + WINDOW_STEPS) * STEP_MS

    def _left_at(self, step: int) -> int:
        """Return how many runs may start in the time step ``step``, assuming that no more runs start until then."""
        per_second = self._context.limits.starts_per_second_max - self._reserve()
        in_step = dict(self.started).get(step, 0)
        per_step = (per_second * STEP_MS + 999) // 1_000  # rounded up
        return min(per_step - in_step, per_second - self._in_window(step))

    def _in_window(self, step: int) -> int:
        return sum([count for each, count in self.started if each > step - WINDOW_STEPS])

    def _reserve(self) -> int:
        """Return the starts per second that are kept for tenants that have not started a run recently."""
        limit = self._context.limits.starts_per_second_max
        is_shared_by_tenants = self._tenants.fairness_enabled and len(self._tenants.usage["jobs"].used) > 1
        if not is_shared_by_tenants or limit <= 1:  # A rate of 1 cannot be divided.
            return 0
        return max(1, limit // 10)
