"""Loads the replication and state machine code of old releases into the same process as the current code.

A release's modules get their own names, such as ``sidecar_0_9_0.core.machine``, and their imports are rewritten to
match. They share only the ports module with the current code, because the simulated disk and network implement its
interfaces. When a value passes between an old node and the simulation, one version encodes it and the other decodes it,
as between real processes. Release 0.1.0 cannot be loaded: its node and its proposer have other interfaces.
"""

from __future__ import annotations

import ast
import functools
import importlib
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, TypeVar

import msgspec

from scripts import releases
from sidecar.consensus.messages import Change
from sidecar.core.commands import AnyCommand, Limits, Request, Stamp
from sidecar.core.kernel.levels import LEVEL, omit_added_defaults
from sidecar.core.kernel.results import Result
from sidecar.core.machine import Machine
from sidecar.proposer import Failed, Outcome, Proposer

CURRENT_PACKAGE = "sidecar"
SHARED = "sidecar.consensus.ports"
# The methods that had other names up to release 0.5.0.
RENAMED_IN_NODE = {"begin_turn": "begin_cycle", "end_turn": "end_cycle", "next_turn_s": "next_cycle_s"}

T = TypeVar("T")


class Version:
    """The classes that make up a simulated node in one version, with methods to convert values between versions."""

    def __init__(self, package: str, level: int) -> None:
        """Import the classes from ``package``. ``level`` is the highest feature level that its code supports."""

        def module(name: str) -> Any:
            return importlib.import_module(f"{package}.{name}")

        self.package = package
        self.level = level
        node = module("consensus.node")
        proposer = module("proposer")
        scheduler = module("duties.scheduler")
        self.Node = node.Node
        for old, new in RENAMED_IN_NODE.items():
            if hasattr(node.Node, old):
                setattr(node.Node, new, getattr(node.Node, old))
        self.NodeSettings = node.NodeSettings
        self.Proposer: type[Proposer[Machine]] = proposer.AsyncProposer
        self.ProposerSettings = proposer.ProposerSettings
        self.Machine = module("core.machine").Machine
        self.Scheduler = scheduler.Scheduler
        self.SchedulerSettings = scheduler.SchedulerSettings
        self.Levels = module("duties.levels").Levels
        self.Presence = module("duties.presence").Presence
        self._own_types: dict[type, Any] = {
            Change: module("consensus.messages").Change,
            Limits: module("core.commands").Limits,
            Request: module("core.commands").Request,
        }

    def to_current(self, value: Any, kind: Any) -> Any:
        """Convert a value of this version to the current code's type ``kind``."""
        return value if self.package == CURRENT_PACKAGE else _recode(value, kind)

    def to_current_outcome(self, value: Any) -> Outcome:
        outcome: Outcome = self.to_current(value, Failed if type(value).__name__ == "Failed" else Result)
        return outcome

    def from_current(self, value: T) -> T:
        """Convert a value to this version's type. Raise ``msgspec.ValidationError`` for an unknown command."""
        if self.package == CURRENT_PACKAGE:
            return value
        converted: T = _recode(omit_added_defaults(value), self._own_types[type(value)])
        return converted


def _recode(value: Any, kind: Any) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)


def mirror(released: Any, limits: Limits) -> Machine:
    """Return a machine of the current code that gets every request and snapshot that a released machine gets.

    The actors and checkers read this machine, so that they need to know only the current interface.
    """
    machine = Machine(limits)
    apply = released.apply

    def apply_to_both(stamp: Any, request: Any) -> Any:
        outcome = apply(stamp, request)
        machine.apply(*_recode((stamp, request), tuple[Stamp, Request[AnyCommand]]))
        return outcome

    def load_both(payload: bytes, *args: Any) -> Callable[[], object]:
        swaps = (load(payload, *args), machine.load(payload))
        return lambda: [swap() for swap in swaps]

    def restore_both(payload: bytes) -> None:
        restore(payload)
        machine.restore(payload)

    released.apply = apply_to_both
    if hasattr(released, "load"):
        load = released.load
        released.load = load_both
    else:  # Before release 0.4.0, a snapshot is loaded in one step.
        restore = released.restore
        released.restore = restore_both
    return machine


@functools.cache
def load_current() -> Version:
    return Version(CURRENT_PACKAGE, LEVEL)


@functools.cache
def load_release(name: str) -> Version:
    """Load a version listed in ``releases.RELEASES``. Raise ``ReleaseError`` if its code is not available."""
    package = f"{CURRENT_PACKAGE}_{name.replace('.', '_')}"
    sys.meta_path.insert(
        0, _Finder(package, releases.get(name).folder / CURRENT_PACKAGE)
    )  # this finder must come before Python's standard module finders
    with _isolate_library("pysyncobj"):
        return Version(package, releases.level_of(name))


@contextmanager
def _isolate_library(library: str) -> Iterator[None]:
    """Give imports in the ``with`` block a private copy of ``library``, because each version patches that library."""

    def take() -> dict[str, ModuleType]:
        return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == library}

    saved = take()
    try:
        yield
    finally:
        take()
        sys.modules.update(saved)


# ---- loading a release beside the current code -----------------------------------------------------------------------


class _Finder(MetaPathFinder):
    def __init__(self, package: str, folder: Path) -> None:
        self._package = package
        self._folder = folder

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, *parts = fullname.split(".")
        if package != self._package:
            return None
        place = self._folder.joinpath(*parts)
        file = place / "__init__.py" if place.is_dir() else place.with_suffix(".py")
        if not file.exists():
            return None
        inside = [str(place)] if place.is_dir() else None
        loader = _RenamingLoader(fullname, str(file))
        return spec_from_file_location(fullname, file, loader=loader, submodule_search_locations=inside)


class _RenamingLoader(SourceFileLoader):
    """A module loader that rewrites imports from ``sidecar`` into imports from the release's own package."""

    def get_code(self, fullname: str) -> CodeType:
        package = fullname.partition(".")[0]
        tree = ast.parse(self.get_data(self.path))
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.module and node.module != SHARED:
                first, dot, rest = node.module.partition(".")
                if first == CURRENT_PACKAGE:
                    node.module = package + dot + rest
            assert not (
                isinstance(node, ast.Import) and any(each.name.startswith(CURRENT_PACKAGE) for each in node.names)
            )
        return compile(tree, self.path, "exec", dont_inherit=True)
