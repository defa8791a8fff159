"""Scraped metrics and the alerts that a scenario expects of them, as a test for promtool."""

import json
import re
import subprocess
from itertools import pairwise
from typing import NamedTuple

from tests.support.sidecars import ROOT

RULES = ROOT / "deploy/alerts/tenure.rules.yaml"
PAGE = "http://127.0.0.1:8322/#/"
READ_BY_RULES = set(re.findall(r"\btenure_\w+", RULES.read_text()))


class Alert(NamedTuple):
    name: str
    labels: dict
    annotations: dict


def alert(name, severity, summary, command, labels=(), **annotations):
    if "page" in annotations:
        annotations["page"] = PAGE + annotations["page"]
    annotations |= {"summary": summary, "next": command, "runbook_url": f"{PAGE}runbook/Tenure{name}"}
    return Alert(f"Tenure{name}", dict(labels, severity=severity), annotations)


class Recording:
    """Prometheus's time starts at 0, as the wall clocks of a scenario do."""

    def __init__(self):
        self.interval_s = 60
        self.series = {}
        self.expected = {0: ()}  # by the number of the scrape

    def add(self, scrape, instance, registry):
        for family in registry.collect():
            for sample in family.samples:
                if sample.name in READ_BY_RULES:
                    labels = {**sample.labels, "instance": instance}.items()
                    # Prometheus drops empty labels when it scrapes.
                    text = ",".join(f"{name}={json.dumps(value)}" for name, value in labels if value)
                    values = self.series.setdefault(f"{sample.name}{{{text}}}", {})
                    assert scrape not in values, f"{sample} appears twice"
                    values[scrape] = float(sample.value)

    def _format(self, values):
        scrapes = range(max(self.expected) + 1)
        return " ".join(f"{values[at]:f}" if at in values else "stale" if at - 1 in values else "_" for at in scrapes)

    def check(self, directory):
        """Exactly the expected alerts fire at each expectation. Between two, only those of either may fire."""
        firing = []
        silent = []
        for before, at in pairwise(sorted(self.expected)):
            when = {"eval_time": f"{at * self.interval_s}s"}
            names = sorted({each.name for each in (*self.expected[before], *self.expected[at])})
            for name in names:
                alerts = [each for each in self.expected[at] if each.name == name]
                shown = [{"exp_labels": each.labels, "exp_annotations": each.annotations} for each in alerts]
                firing.append({**when, "alertname": name, "exp_alerts": shown})
            others = f'ALERTS{{alertstate="firing",alertname!~"{"|".join(names)}"}}'
            silent.append({**when, "expr": f"count_over_time({others}[{(at - before) * self.interval_s}s])"})
        series = [{"series": name, "values": self._format(values)} for name, values in self.series.items()]
        interval = f"{self.interval_s}s"
        test = {"interval": interval, "input_series": series, "alert_rule_test": firing, "promql_expr_test": silent}
        file = directory / "recording.json"
        order = re.findall(r"^  - name: (.+)", RULES.read_text(), re.M)
        settings = {"rule_files": [str(RULES)], "evaluation_interval": interval, "group_eval_order": order}
        file.write_text(json.dumps({**settings, "tests": [test]}, indent=1))
        done = subprocess.run(
            ["promtool", "test", "rules", file], capture_output=True, text=True, timeout=120, check=False
        )
        assert not done.returncode, done.stdout + done.stderr
