"""Loads the replication and state machine code of old releases into the same process as the current code.

A release's modules get their own names, such as ``sidecar_0_1_0.core.machine``, and their imports are rewritten to
match. They share only the ports module with the current code, because the simulated disk and network implement its
interfaces. When a value passes between an old node and the simulation, one version encodes it and the other decodes it,
as between real processes.
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import pkgutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import msgspec

import sidecar.core
from chaos.sim import releases
from sidecar.consensus.messages import Change
from sidecar.core.coordination.lease_rows import Holder
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.levels import LEVEL, RELEASES, omit_added_defaults
from sidecar.core.legacy.level_1 import legacy_idempotency_key
from sidecar.proposer import Proposer, outcomes

CURRENT_PACKAGE = "sidecar"
SHARED = "sidecar.consensus.ports"
# The structs whose names have changed since a release, with their current names.
RENAMED = {
    "SetShares": "SetQuotas", "ExtendShare": "ExtendAllowance", "ShareExtended": "AllowanceExtended",
    "NoteAct": "AuditOperation", "HookTried": "RecordDelivery", "MessageTried": "RecordMessage",
    "TellLate": "ReportLate", "SetHooks": "SetWebhooks", "Refused": "Rejected", "MakeToken": "CreateToken",
    "SetNodesAway": "SetUnreachableNodes", "Told": "Notification", "Shares": "Quotas", "Share": "Allowance",
    "NameCluster": "SetClusterName", "IdentifyCluster": "SetClusterIdentity",
    "Scope": "DefaultTargets", "Change": "AuditEntry", "Step": "TimelineEntry", "Question": "ApprovalRequest",
}  # fmt: skip
RENAMED_IN_NODE = {"begin_turn": "begin_cycle", "end_turn": "end_cycle", "next_turn_s": "next_cycle_s"}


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
        duty = module("duties.scheduler" if level >= 2 else "scheduling.scheduler")
        self.Node = node.Node
        for old, new in RENAMED_IN_NODE.items():
            if hasattr(node.Node, old):
                setattr(node.Node, new, getattr(node.Node, old))
        self.NodeSettings = node.NodeSettings
        # Node settings that announce the version to peers. Release 0.1.0 announces nothing.
        self.version_settings: dict[str, Any] = {"level": level, "release": RELEASES[level]} if level >= 2 else {}
        self.Proposer: type[Proposer] = proposer.AsyncProposer if level >= 2 else proposer.Proposer
        self.ProposerSettings = proposer.ProposerSettings
        self.Machine = module("core.machine").Machine
        self.Limits = module("core.commands").Limits
        self.Scheduler = duty.Scheduler
        self.SchedulerSettings = duty.SchedulerSettings
        # Factory for the leader's other background tasks. Its arguments are the proposer, the node, the clock,
        # upgrade_after_ms and the cluster name.
        self.duties: Callable[..., list[Any]] = lambda *args: []
        if level >= 2:
            levels = module("duties.levels").Levels
            presence = module("duties.presence").Presence
            self.duties = lambda *args: [levels(*args), presence(*args[:3])]
        self._messages = module("consensus.messages")
        self._values = _find_structs(module("core")) if package != CURRENT_PACKAGE else {}

    def to_current(self, value: Any) -> Any:
        """Convert a value of this version to the current code's type."""
        if not self._values:
            return value
        if isinstance(value, list | tuple):
            return type(value)(map(self.to_current, value))
        known = _find_current_structs().get(_current_name(type(value))) if isinstance(value, msgspec.Struct) else None
        return value if known is None else msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=known)

    def from_current(self, value: msgspec.Struct | None) -> Any:
        """Convert a value of the current code to this version's type. Raise ``LookupError`` if no such type exists."""
        if value is None or not self._values:
            return value
        return msgspec.msgpack.decode(
            msgspec.msgpack.encode(omit_added_defaults(value)), type=self._values[type(value).__name__]
        )

    def convert_change(self, change: Change) -> Any:
        """Convert a request for a membership change to this version's type."""
        return msgspec.msgpack.decode(msgspec.msgpack.encode(change), type=self._messages.Change)

    def wrap_machine(self, target: Any) -> Any:
        """Wrap a state machine of this version so that callers can read it like one of the current code."""
        return _MachineProxy(target, self) if self._values else target


class _MachineProxy:
    """A proxy for a released state machine that converts its results to the current code's types."""

    def __init__(self, target: Any, version: Version) -> None:
        self._target = target
        self._to_current = version.to_current
        self._from_current = version.from_current
        self._highest_level = version.level

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        return (lambda *args: self._to_current(value(*args))) if callable(value) else self._to_current(value)

    def idempotency_key(self, row: Occurrence | Run) -> str:
        # Release 0.1.0 lacks this method, so compute the key in that release's format.
        if not hasattr(self._target, "idempotency_key"):
            return legacy_idempotency_key(row)
        key: str = self._target.idempotency_key(self._from_current(row))
        return key

    @property
    def level(self) -> int:
        # Release 0.1.0 has no ``level`` attribute, and its rules are those of feature level 1.
        return getattr(self._target, "level", 1)

    def holder_killed_by(self, tenant: str, name: str, holder: Holder) -> Any:
        if self.level < 5:
            return self._target.killed_by(tenant, holder.kill_epoch)
        return self._target.holder_killed_by(tenant, name, self._from_current(holder))

    def election(self, tenant: str, name: str) -> Any:
        return self._to_current(self._target.election(tenant, name)) if self.level >= 6 else None

    def steps_of(self, row: Occurrence | Run) -> Any:
        return self._target.steps_of(self._from_current(row)) if self.level >= 3 else {}

    def journal_of(self, row: Run) -> Any:
        return self._target.journal_of(self._from_current(row)) if self.level >= 5 else {}

    def has_records(self, row: Run) -> Any:
        return self._target.has_records(self._from_current(row)) if self.level >= 5 else self.effect_counts(row)[0] > 0

    def effect_counts(self, row: Occurrence | Run) -> Any:
        return self._target.effect_counts(self._from_current(row)) if self.level >= 3 else (0, 0)

    def jobs_with_history(self, tenant: str, prefix: str, after: str) -> Any:
        # Releases before 0.4.0 also take a limit.
        limit = (100_000,) if self._highest_level < 4 else ()
        return self._target.jobs_with_history(tenant, prefix, after, *limit)

    def is_restored(self, row: Occurrence) -> Any:
        return self.level >= 3 and self._target.is_restored(self._from_current(row))

    def decisions(self, row: Run) -> Any:
        return self._to_current(self._target.decisions(self._from_current(row))) if self.level >= 4 else []

    def has_path(self, row: Occurrence | Run) -> Any:
        return self.level >= 4 and self._target.has_path(self._from_current(row))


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


def _find_structs(package: ModuleType) -> dict[str, type[msgspec.Struct]]:
    """Return the ``msgspec.Struct`` classes in a package's modules, by their current names."""
    modules = [
        importlib.import_module(each.name) for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]
    found = [each for module in modules for each in vars(module).values() if inspect.isclass(each)]
    return {_current_name(each): each for each in found if issubclass(each, msgspec.Struct)}


def _current_name(kind: type) -> str:
    return RENAMED.get(kind.__name__, kind.__name__)


@functools.cache
def _find_current_structs() -> dict[str, type[msgspec.Struct]]:
    return _find_structs(sidecar.core) | {"Failed": outcomes.Failed}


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
