"""Checks of a machine against a twin that has loaded its snapshot (chaos/sim/checkers/twin.py)."""

from __future__ import annotations

from chaos.sim.checkers.twin import Twins, restored
from sidecar.core.machine import Machine
from tests.core.invariants import check_occurrences

__all__ = ["check_derived", "restored"]


def check_derived(machine: Machine) -> None:
    check_occurrences(machine)
    Twins(machine).restart()
