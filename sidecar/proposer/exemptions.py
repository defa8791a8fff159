"""The classes of commands under overload, by name. A command that is named after a method has that method's class."""

from __future__ import annotations

from tenure.v1._call_classes import METHOD_CLASSES

# Commands that stop, end or continue admitted work are never rejected for load or for a quota: they would only be sent
# again. The limits on open calls and on a stream's operations bound their number.
FOLLOW_UPS = frozenset((
    *(method for method, call_class in METHOD_CLASSES.items() if call_class in ("stop", "ending")),
    "AttachSession", "DetachSession", "CancelWait", "CancelWaits", "DeliverRun", "LeaveLimit", "CancelOccurrence",
))  # fmt: skip
# Most new work waits for its turn before it is submitted (services/calls/turns.py). These commands can come without a
# turn, from an attach or from a claim that has waited, so a slow node sheds them.
SHEDDABLE = ("OpenSession", "ClaimRun")
