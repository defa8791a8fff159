"""Every alert is quiet at first, fires for its real cause, and clears after its remedy."""

import re
import shutil

import pytest

from tests.deploy.alerts import hosts, jobs, limits, spending  # noqa: F401 - they register their scenarios
from tests.deploy.alerts.fleet import SCENARIOS, Fleet
from tests.deploy.alerts.recording import RULES, Recording, alert

needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool, of Prometheus, is not on PATH")


def test_every_rule_has_a_scenario():
    rules = dict(re.findall(r"- alert: (\w+)\n((?: {8}.*\n)+)", RULES.read_text()))
    assert {name for _, names, _, _ in SCENARIOS.values() for name in names} == rules.keys()
    capped = {name for name, text in rules.items() if re.search("tenure.(job|budget|shared_limit|due_times)_", text)}
    assert capped <= {name for _, names, _, has_series in SCENARIOS.values() if not has_series for name in names}


@pytest.mark.process
@needs_promtool
@pytest.mark.parametrize("name", SCENARIOS)
def test_alerts_fire_and_clear(name, tmp_path):
    play, names, nodes, has_series = SCENARIOS[name]
    fleet = Fleet(tmp_path, nodes, has_series)
    play(fleet)
    _, *expected = fleet.recording.expected.values()
    assert {each.name for alerts in expected for each in alerts} == names
    assert not expected[0] and not expected[-1], "a scenario starts and ends without alerts"
    fleet.recording.check(tmp_path)


def test_every_match_and_aggregation_stays_in_one_cluster():
    text = RULES.read_text().replace("or on () absent(tenure_ready)", "")
    assert not re.findall(r"\b(?:by|on) \((?!cluster, namespace, job).*", text)
    assert not re.findall(r"\b(?:sum|min|max|avg|count|group|topk|absent) ?\(.*", text)


@pytest.mark.process
@needs_promtool
@pytest.mark.parametrize("label", ["cluster", "namespace", "job"])
def test_healthy_cluster_silences_no_other(label, tmp_path):
    recording = Recording()

    def record(cluster, name, value, labels="", scrapes=100):
        recording.series[f'{name}{{{label}="{cluster}",instance="n1"{labels}}}'] = dict.fromkeys(range(scrapes), value)

    for cluster, has_majority in (("healthy", True), ("stalled", False)):
        record(cluster, "tenure_raft_leader_contact_seconds", 0 if has_majority else 600)
        record(cluster, "tenure_scheduler_running", has_majority)
        record(cluster, "tenure_job_info", 1, ',tenant="t"')
        record(cluster, "tenure_job_unknown", not has_majority, ',tenant="t"')
    record("healthy", "tenure_ready", 1)
    record("dead", "tenure_ready", 1, scrapes=2)
    record("dead", "up", 0)
    record("uninstalled", "tenure_ready", 1, scrapes=2)

    def away(cluster):
        return alert("Away", "critical", "no node of Tenure answers Prometheus", "tenure status", {label: cluster})

    summary = "a job of t has occurrences held for review"
    held = alert("JobHeld", "warning", summary, "tenure job held --tenant t", {"tenant": "t"}, page="")
    stalled = [each._replace(labels=each.labels | {label: "stalled"}) for each in (held, hosts.STANDS_STILL)]
    recording.expected[5] = (*stalled, away("dead"), away("uninstalled"))
    recording.expected[90] = (*stalled, away("dead"))
    recording.check(tmp_path)
