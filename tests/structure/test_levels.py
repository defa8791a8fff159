"""The rules of older feature levels stay apart, so that a change to today's code cannot alter them unnoticed."""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.source_files import ROOT
from sidecar.core import commands
from sidecar.core.kernel.levels import OLDEST_SERVED, Feature
from sidecar.core.kernel.part import Part
from tests.structure.source import CLIENT, fits, modules, source_files

pytestmark = pytest.mark.gate


def product_files() -> list[Path]:
    """Return the hand-written files of the sidecar and the clients."""
    roots = (ROOT / "sidecar", CLIENT, ROOT / "clients/typescript/src")
    return [path for path in source_files() if any(map(path.is_relative_to, roots)) and "v1" not in path.parts]


LEVEL_NUMBER = re.compile(
    r"(?i)level\b *(?:[<>=!]=|[<>]) *[1-9]|[1-9] *<=? *[\w.]*level\b|(?:Since\(|since=|_?LEVEL = )[2-9]"
)


def test_feature_levels_are_used_by_name() -> None:
    assert all(map(LEVEL_NUMBER.search, ("self.level >= 3", "before < 3 <= context.level", "Since(2)", "LEVEL = 2")))
    for path in product_files():
        if path.suffix in (".py", ".ts") and not path.match("kernel/levels.py"):
            assert not LEVEL_NUMBER.search(path.read_text()), f"{path.relative_to(ROOT)}: name the feature"


# A stored log may have any level, and its entries have a checksum only from this one on.
REPLAYS = {("sidecar/proposer/proposer.py", "CHECKSUMS")}
# The one file of each client that reads the cluster's level, with its name for the oldest level that it accepts.
LEVEL_CHECKS = {
    "clients/python/src/tenure/_session/connection/level_check.py": "LEVEL_NEEDED",
    "clients/typescript/src/session/connection/level.ts": "LEVEL_MIN",
}


def find_retired_levels(text: str) -> set[str]:
    """Return the features and commands in a source text whose level every serving node has."""
    levels = {name: Feature[name] for name in re.findall(r"\bFeature\.([A-Z_]+)", text)}
    levels |= {name: getattr(commands, name).LEVEL for name in re.findall(r"\b([A-Z]\w+)\.LEVEL\b", text)}
    return {name for name, level in levels.items() if level <= OLDEST_SERVED}


def test_only_the_core_has_conditions_on_retired_levels() -> None:
    assert find_retired_levels("level >= Feature.WAKES or level < ReportLate.LEVEL") == {"WAKES", "ReportLate"}
    outside = [path for name, path in modules() if fits(name, "sidecar") and not fits(name, "sidecar.core")]
    found = {(str(path.relative_to(ROOT)), name) for path in outside for name in find_retired_levels(path.read_text())}
    assert found == REPLAYS


def test_clients_and_dashboard_check_the_level_once() -> None:
    reads_level = re.compile(r"\.feature_level\b|\bfeatureLevel\b")
    files = [
        path
        for path in product_files()
        if path.suffix in (".py", ".ts", ".js") and not {"generated", "testing"} & set(path.parts)
    ]
    outside = [path for path in files if path.suffix == ".js" or not path.is_relative_to(ROOT / "sidecar")]
    assert {str(path.relative_to(ROOT)) for path in outside if reads_level.search(path.read_text())} == {*LEVEL_CHECKS}
    for path, constant in LEVEL_CHECKS.items():
        assert re.search(rf"\b{constant} = {OLDEST_SERVED}\b", (ROOT / path).read_text()), path


def classes_in(package: str) -> Iterator[type]:
    for name, _ in modules():
        if fits(name, package):
            members = inspect.getmembers(importlib.import_module(name), inspect.isclass)
            yield from (kind for _, kind in members if kind.__module__ == name)


def overridden_methods(kind: type) -> Iterator[str]:
    """Yield the methods and properties of the core that a class replaces. An abstract one has nothing to replace."""
    for base in kind.__mro__[1:]:
        if not fits(base.__module__, "sidecar.core"):
            continue
        for name in vars(kind).keys() & vars(base).keys():
            member = vars(base)[name]
            is_code = inspect.isroutine(member) or isinstance(member, property)
            if is_code and not getattr(member, "__isabstractmethod__", False):
                yield name


def test_core_overrides_no_private_method() -> None:
    for kind in classes_in("sidecar.core"):
        private = [name for name in overridden_methods(kind) if name.startswith("_") and not name.endswith("__")]
        assert not private, f"{kind.__name__} overrides {private}: declare an abstract method or a seam"


def test_legacy_only_implements_seams() -> None:
    assert list(overridden_methods(type("Old", (Part,), {"handlers": None}))) == ["handlers"]
    for kind in classes_in("sidecar.core.legacy"):
        assert not issubclass(kind, Part), f"{kind.__name__} extends a part: implement a seam instead"
        assert not list(overridden_methods(kind)), kind.__name__


def test_legacy_explains_the_old_rule_of_each_condition() -> None:
    condition = re.compile(r"(?:has\(|[<>]=? )Feature\.(\w+)")
    names = {name for _, path in modules() if "sidecar" in path.parts for name in condition.findall(path.read_text())}
    assert names
    for name in names - {"NAME"}:  # the placeholder in docstrings
        assert name in (ROOT / f"sidecar/core/legacy/level_{Feature[name] - 1}.py").read_text(), name
