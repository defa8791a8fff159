"""The modules that compute due times depend on their arguments and on the pinned packages, and on nothing else."""

from __future__ import annotations

import pytest

from scripts.source_files import ROOT
from tests.structure.source import fits, imports

SCHEDULING = ("zones", "cron", "days", "exclusions", "changes", "schedules", "misfires")
MODULES = (*(f"sidecar.scheduling.{name}" for name in SCHEDULING), "sidecar.text.clauses", "sidecar.text.durations")
OUTSIDE = {
    "__future__", "bisect", "collections", "cronsim", "datetime", "difflib", "enum", "functools", "msgspec",
    "pathlib", "re", "typing", "tzdata", "unicodedata", "zoneinfo",
}  # fmt: skip


@pytest.mark.parametrize("name", MODULES)
def test_due_times_depend_on_no_clock_and_no_state(name: str) -> None:
    path = ROOT / f"{name.replace('.', '/')}.py"
    used = imports(path)
    assert {module.split(".")[0] for module in used} - {"sidecar"} <= OUTSIDE
    pure = ["sidecar.core.jobs.specification", "sidecar.core.kernel.field_bounds", *MODULES]
    ours = {module for module in used if fits(module, "sidecar")} - {"sidecar.scheduling", "sidecar.text"}
    assert [module for module in ours if not any(fits(module, known) for known in pure)] == []
    text = path.read_text()
    assert not [word for word in (".now(", ".today(", ".utcnow(", "astimezone()") if word in text]
