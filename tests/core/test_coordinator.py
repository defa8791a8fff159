"""The coordinator is a small state machine of its own, and decides as it does with jobs attached."""

import random
import subprocess
import sys
from typing import get_args

import pytest

from sidecar.core import commands as c
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from tests.core.history import KEYS, NAMES, random_history

COUNT_LINES = """
import sys
from pathlib import Path
from sidecar.core.coordinator.coordinator import Coordinator

Coordinator()
files = [module.__file__ for name, module in sys.modules.items() if name.startswith("sidecar")]
print(sum(Path(file).read_text().count("\\n") for file in files))
"""


@pytest.mark.gate
@pytest.mark.process
def test_coordinator_loads_fewer_than_ten_thousand_lines():
    assert 5_000 < int(subprocess.check_output([sys.executable, "-c", COUNT_LINES], timeout=60)) < 10_000


def test_each_machine_lists_exactly_the_commands_of_its_directories():
    everything = set(get_args(c.AnyCommand))
    assert set(Machine().commands) == everything
    own = {kind for kind in everything if kind.__module__.split(".")[2] in ("kernel", "coordination")}
    assert set(Coordinator().commands) == own


def draw_operation(chance, machine):
    """Return a command of an operator or the leader, which the random histories lack."""
    why = {"actor": "ann", "reason": "test"}
    active = machine.switches("t", False, "", 1)
    level = min(LEVEL, machine.level + 1)
    mode = chance.choice(list(c.SwitchMode))
    return chance.choice(
        [
            c.SetLevel(level=level, release=RELEASES[level], actor="ann"),
            c.SetSwitch(mode=mode, tenant="t", job=chance.choice(("", *NAMES)), expires_after_ms=1_000, **why),
            c.ClearSwitch(tenant="t", switch=active[0].switch if active else "k0", **why),
            c.SetUnreachableNodes(nodes=chance.choice(((), ("n1",)))),
        ]
    )


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_coordinator_answers_like_the_whole_machine(seed):
    chance = random.Random(seed)
    small, whole = Coordinator(), Machine()
    applied = set()
    for number, (stamp, request) in enumerate(random_history(seed, 1_500)):
        requests = [request]
        if number % 25 == 24:
            requests.append(c.Request(command=draw_operation(chance, whole)))
        for each in requests:
            result, events = whole.apply(stamp, each)
            assert small.apply(stamp, each) == (result, events), number
            if not isinstance(result, Rejected):
                applied.add(type(each.command))
        assert small.next_deadline_ms() == whole.next_deadline_ms()
        assert [small.record("t", key) for key in KEYS] == [whole.record("t", key) for key in KEYS]
        if number % 200 == 199:
            small.restore(b"".join(small.capture().encode()))
    assert applied >= {c.AcquireLease, c.BeginRecord, c.CompleteRecord, c.FailRecord, c.SetSwitch, c.SetLevel}
