"""Every alert is quiet at first, fires for its real cause, and clears after its remedy."""

import re
import shutil

import pytest

from tests.deploy.alerts import hosts, jobs, limits, spending  # noqa: F401 - they register their scenarios
from tests.deploy.alerts.fleet import SCENARIOS, Fleet
from tests.deploy.alerts.recording import RULES


def test_every_rule_has_a_scenario():
    rules = dict(re.findall(r"- alert: (\w+)\n((?: {8}.*\n)+)", RULES.read_text()))
    assert {name for _, names, _, _ in SCENARIOS.values() for name in names} == rules.keys()
    capped = {name for name, text in rules.items() if re.search("tenure.(job|budget|shared_limit|due_times)_", text)}
    assert capped <= {name for _, names, _, has_series in SCENARIOS.values() if not has_series for name in names}


@pytest.mark.process
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool, which comes with Prometheus, is not on PATH")
@pytest.mark.parametrize("name", SCENARIOS)
def test_alerts_fire_and_clear(name, tmp_path):
    play, names, nodes, has_series = SCENARIOS[name]
    fleet = Fleet(tmp_path, nodes, has_series)
    play(fleet)
    _, *expected = fleet.recording.expected.values()
    assert {each.name for alerts in expected for each in alerts} == names
    assert not expected[0] and not expected[-1], "a scenario starts and ends without alerts"
    fleet.recording.check(tmp_path)
