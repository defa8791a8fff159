"""The caps that an operator has given a job, which an agent does not remove by omitting them.

Rules
  * An agent's apply, or a definition from code, that omits one of ``FIELDS`` keeps an operator's value. Any value that
    it states applies, even an empty one, and so does an edit. Only ``protected`` forbids a change (protection.py).
  * A field is an operator's from an operator's change until its removal, even if an agent changes its value meanwhile.
    An operator's apply also claims the values that it repeats, unless it is an edit, which merely carries them along.
    Code counts as an agent, whichever role its session has.
  * A value from before KEPT_CAPS has no setter, and counts as an operator's. But code may remove such a value if its
    own previous definition had it.
"""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from sidecar.core.jobs.specification import JobSpec, WebhookTargets
from sidecar.core.kernel.results import Reason, Rejected, reject

FIELDS = ("budget", "max_cost_micros", "max_tokens", "limits", *WebhookTargets._fields)

Setters = tuple[tuple[str, bool], ...]  # sorted pairs of a field and whether an operator has set it


def keep(
    present: JobSpec, setters: Setters, wanted: JobSpec, emptied: Container[str], own: JobSpec | None = None
) -> JobSpec:
    """Return ``wanted`` with the operator's values that it omits. ``own`` is the code's previous definition."""
    by_operator = dict(setters)
    kept = {}
    for name in FIELDS:
        value = getattr(present, name)
        is_omitted = not getattr(wanted, name) and name not in emptied
        if is_omitted and by_operator.get(name, own is None or getattr(own, name) != value):
            kept[name] = value
    return replace(wanted, **kept)


def record(setters: Setters, before: JobSpec | None, spec: JobSpec, *, by_operator: bool) -> Setters:
    """Return the setters after a change from ``before``. Without ``before``, the author claims every value."""
    found = dict(setters)
    for name in FIELDS:
        old = None if before is None else getattr(before, name)
        if old != getattr(spec, name) and (by_operator or not old):
            found[name] = by_operator
    return tuple(sorted(each for each in found.items() if getattr(spec, each[0])))


def check_estimates(name: str, spec: JobSpec) -> Rejected | None:
    """Reject an estimate above a kept cap. Any other such conflict is rejected before the log."""
    for unit in ("cost_micros", "tokens"):
        cap = getattr(spec, f"max_{unit}")
        if 0 < cap < getattr(spec, f"estimated_{unit}"):
            why = f"estimated_{unit} exceeds max_{unit} ({cap}), which an operator has set"
            return reject(Reason.JOB_PROTECTED, f"job {name}: {why}. Lower the estimate, or state a cap", job=name)
    return None
