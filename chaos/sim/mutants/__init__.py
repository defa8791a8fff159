"""Mutants: deliberate bugs that show whether the simulator can detect real ones.

Each mutant is a function. The function's name is the mutant's name, and its docstring describes the bug. The function
yields patches as (class or module, attribute, replacement). ``apply_mutant(name)`` applies the patches and later
removes them. The product never imports this package, and a test enforces that. Each module holds the
mutants of one area, and importing it registers them.

Every mutant patches the product and never the simulator, and a test enforces that too.

A mutant is caught when a run violates one of the guarantees listed in its ``breaks``. Other violations do not count. A
surviving mutant reveals a gap in a checker or in the workload, and the fix belongs there.
"""

from chaos.sim.mutants import (  # noqa: F401
    agents,
    consensus,
    controls,
    coordination,
    deploys,
    edges,
    effects,
    election_checkpoints,
    elections,
    families,
    final_answers,
    groups,
    jobs,
    recovery,
    restarts,
    sealed,
    sick_workers,
    upgrades,
    wrong_disks,
)
from chaos.sim.mutants.registry import MUTANTS, Mutant, apply_mutant

__all__ = ["MUTANTS", "Mutant", "apply_mutant"]
