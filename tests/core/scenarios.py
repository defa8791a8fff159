"""Records the logs of the directed tests, which reach rules that the random histories of history.py do not.

``python -m tests.core.scenarios 0_4 [PATH...]`` runs tests, and records what they apply in a method named ``do``, as
``job_world.World`` has one. It stores the logs that reach the highest feature level. Run it once for each release, in a
checkout of that release. The tests may change afterwards, but the file never does.
Set ``WITHOUT_TWINS=1``, or the tests of ``World`` are missed.

test_scenarios.py names each addition of the level that no log uses. Write a test with ``World`` for it, at the shipped
thresholds, and copy that test into the checkout before you record.
"""

from __future__ import annotations

import lzma
import os
import sys
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from sidecar.core import commands as c
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.machine import Machine

DATA = Path(__file__).parent / "testdata"
DIGEST_DIGITS = 12
# Longer logs only fill a table to its limit, and would be slow to replay.
ENTRIES_MAX = 150
# Recording takes two snapshots for each entry, which is too slow for a test that simulates hours.
TEST_ENTRIES_MAX = 2 * ENTRIES_MAX


class Entry(msgspec.Struct, array_like=True):
    stamp: c.Stamp
    request: c.Request[c.AnyCommand]
    digest: str  # the first digits of the state's digest after the request


class Scenario(msgspec.Struct, array_like=True):
    """A log, with the snapshots before and after it."""

    name: str
    before: bytes
    entries: list[Entry]
    after: bytes = b""


def read_scenarios(release: str) -> list[Scenario]:
    payload = lzma.decompress((DATA / f"scenarios_{release}.bin").read_bytes())
    return msgspec.msgpack.decode(payload, type=list[Scenario])


def restore(snapshot: bytes) -> Machine:
    machine = Machine()
    machine.restore(snapshot)
    return machine


def find_difference(scenario: Scenario) -> str:
    """Replay a log. Describe the first entry that leads to another state than the recorded one, or return ""."""
    machine = restore(scenario.before)
    for number, entry in enumerate(scenario.entries):
        machine.apply(entry.stamp, entry.request)
        if not machine.digest().startswith(entry.digest):
            return f"{scenario.name}, entry {number}: {type(entry.request.command).__name__}"
    return ""


def _take_snapshot(machine: Machine) -> bytes:
    return b"".join(machine.capture().encode())


def _record_tests(paths: list[str]) -> list[Scenario]:
    scenarios: list[Scenario] = []
    applied: Counter[str] = Counter()
    apply = Machine.apply

    def record(machine: Machine, stamp: c.Stamp, request: c.Request) -> Any:
        if sys._getframe(1).f_code.co_name != "do":  # a twin, or a test that fills a table
            return apply(machine, stamp, request)
        test = os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]
        applied[test] += 1
        if applied[test] > TEST_ENTRIES_MAX:
            return apply(machine, stamp, request)
        before = _take_snapshot(machine)
        outcome = apply(machine, stamp, request)
        # A change that bypasses the log, such as the restore of a backup, starts a new scenario.
        if not scenarios or scenarios[-1].after != before:
            scenarios.append(Scenario(test, before, []))
        scenarios[-1].entries.append(Entry(stamp, request, machine.digest()[:DIGEST_DIGITS]))
        scenarios[-1].after = _take_snapshot(machine)
        return outcome

    paths = paths or [str(DATA.parent / name) for name in ("coordination", "extensions", "jobs", "../duties")]
    with patch.object(Machine, "apply", record):
        status = pytest.main(["-q", "-m", "not (slow or sim or process)", "-k", "not test_history.py", *paths])
    assert status == pytest.ExitCode.OK
    return scenarios


def main(release: str, *paths: str) -> None:
    kept = []
    for scenario in _record_tests(list(paths)):
        if len(scenario.entries) > ENTRIES_MAX or restore(scenario.after).level < LEVEL:
            continue
        if difference := find_difference(scenario):
            print(f"Left out, because it does not replay. Check that the test patches the core: {difference}")
        else:
            kept.append(scenario)
    (DATA / f"scenarios_{release}.bin").write_bytes(lzma.compress(msgspec.msgpack.encode(kept)))
    print(f"Recorded {len(kept)} scenarios with {sum(len(each.entries) for each in kept)} entries.")


if __name__ == "__main__":
    main(*sys.argv[1:])
