"""The ways in which a replica can stay connected and do no useful work."""

from enum import StrEnum


class Sickness(StrEnum):
    BLOCKS = "blocks"
    WAITS = "waits"
    IGNORES = "ignores"
    FAILS = "fails"
    RETURNS = "returns"


DESCRIPTIONS = {
    Sickness.BLOCKS: "hangs in a blocking call",
    Sickness.WAITS: "waits forever",
    Sickness.IGNORES: "ignores its stop",
    Sickness.FAILS: "fails at once",
    Sickness.RETURNS: "returns at once",
}
# A function with one of these keeps running after it was asked to stop.
UNSTOPPABLE = (Sickness.BLOCKS, Sickness.IGNORES)
# The live faults under which a leader cannot be stopped, and so may overlap with its successor.
_HANGS = tuple(f"{role}-{sickness}" for role in ("leader", "standby") for sickness in UNSTOPPABLE)
FREEZES = ("agent-pause", "agent-block", *_HANGS)
