"""Follow the example of "Extend Tenure" on a copy of the source, and use the new resource in the real state machine."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

from sidecar.core import commands
from sidecar.core.kernel import levels
from sidecar.core.kernel.results import Reason
from sidecar.core.kernel.snapshot import Table
from sidecar.core.machine import Machine

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = (ROOT / "docs/contribute/extending.md").read_text().partition("### Example: a new extension")[2]
COMMANDS, PART, DIFF = re.findall(r"```(?:python|diff)\n(.*?)```", EXAMPLE, re.DOTALL)[:3]

# Runs inside the changed copy. Its argument is the digest of an empty machine in the unchanged source.
USE_THE_RESOURCE = """
import sys

import msgspec

from sidecar.core.kernel import levels
from sidecar.core.commands import AnyCommand, Request, SetLevel, SetStock, Stamp, TakeStock
from sidecar.core.machine import Machine
from sidecar.core.kernel.results import Done, Reason
from sidecar.services.calls import errors

def apply(command):
    entry = msgspec.msgpack.encode(Request(command=command))
    return machine.apply(Stamp(1, 1), msgspec.msgpack.decode(entry, type=Request[AnyCommand]))[0]

machine = Machine()
assert machine.digest() == sys.argv[1], "an unused table must not change the snapshot"
assert SetStock.LEVEL == TakeStock.LEVEL == levels.LEVEL
assert isinstance(apply(SetLevel(level=levels.LEVEL, release=levels.RELEASES[levels.LEVEL], actor="ann")), Done)
assert isinstance(apply(SetStock(tenant="t", name="seats", amount=10)), Done)
assert isinstance(apply(TakeStock(tenant="t", name="seats", amount=7)), Done)
assert apply(TakeStock(tenant="t", name="seats", amount=0)).reason is Reason.INVALID_COMMAND

before, machine = machine, Machine()
machine.restore(b"".join(before.capture().encode()))
assert machine.digest() == before.digest()
assert machine.stock("t", "seats").amount == 3
assert apply(TakeStock(tenant="t", name="seats", amount=4)).reason is Reason.STOCK_TOO_LOW
assert isinstance(apply(TakeStock(tenant="t", name="seats", amount=3)), Done)
assert set(Reason) <= set(errors.REASONS), "every reason needs a gRPC status"
"""


def replace_once(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert text.count(old) == 1, f"the example expects {old!r} exactly once in {path.name}"
    path.write_text(text.replace(old, new))


def follow_example(root: Path) -> None:
    directory = root / "sidecar/core/extensions/stocks"
    directory.mkdir()
    (directory / "commands.py").write_text(COMMANDS)
    (directory / "stocks.py").write_text(PART)
    for hunk in re.split(r"^--- ", DIFF, flags=re.MULTILINE)[1:]:
        path, *lines = hunk.splitlines()
        old, new = ("".join(f"\n{line[1:]}" for line in lines if line[0] != other) for other in "+-")
        replace_once(root / path, old, new)


def test_example_uses_unassigned_tags_and_numbers() -> None:
    def numbers(pattern: str) -> set[int]:
        found = set(map(int, re.findall(pattern, EXAMPLE, re.MULTILINE)))
        assert found, pattern
        return found

    assert not numbers(r"tag=(\d+)") & {kind.__struct_config__.tag for kind in get_args(commands.AnyCommand)}
    assert not numbers(r"^\+ +[A-Z]+_[A-Z_]+ = (\d+)") & set(Reason)
    assert numbers(r"Table\((\d+)") == {sum(isinstance(each, Table) for each in Machine().collect_state())}
    assert numbers(r"STOCKS = (\d+)") == {levels.LEVEL}


@pytest.mark.process
def test_a_resource_added_as_described_works(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "sidecar", tmp_path / "sidecar", ignore=shutil.ignore_patterns("__pycache__"))
    follow_example(tmp_path)
    command = [sys.executable, "-c", USE_THE_RESOURCE, Machine().digest()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
