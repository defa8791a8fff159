"""The report: what it says, that it holds whatever a history says, and that it stays small."""

from __future__ import annotations

import json
import re
from html.parser import HTMLParser
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from chaos import report
from chaos.checking import check_history, command
from chaos.history import History, Sample, save
from chaos.report.page import AROUND_MAX, DETAILED_MAX, LISTED_MAX, around
from chaos.verdict import Finding, Verdict
from tests.chaos import histories, sample_runs


class Page(HTMLParser):
    """A parsed page: its elements by name, ids, links and text."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.looks: list[str] = []
        self.ids: list[str] = []
        self.links: list[str] = []
        self.text = ""
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        found = {name: value or "" for name, value in attributes}
        assert not any(name.startswith("on") or name == "src" for name in found), found
        self.tags.append(tag)
        self.looks += found.get("class", "").split()
        self.ids += [found["id"]] if "id" in found else []
        self.links += [found["href"]] if "href" in found else []

    def handle_data(self, data: str) -> None:
        if self.tags[-1:] != ["script"] and self.tags[-1:] != ["style"]:
            self.text += data


def cases(folder: Path) -> dict[str, list[str]]:
    """Return the results of the report's test cases."""
    found: dict[str, list[str]] = {"passed": []}
    for case in ElementTree.parse(folder / "junit.xml").iter("testcase"):
        result = next((child.tag for child in case), "passed")
        found.setdefault(result, []).append(case.get("name", ""))
    return found


def test_clean_run_reports_all_guarantees_held(tmp_path: Path) -> None:
    page = Page(report.write([sample_runs.clean()], tmp_path / "new" / "folder"))
    assert "All guarantees held" in page.text
    assert "Agents sent 12,000 requests for 2 minutes, while 5 faults were injected." in page.text
    assert "python -m chaos live three-nodes-all-faults --seed 1" in page.text
    assert page.looks.count("good") == 3
    assert len(cases(tmp_path / "new" / "folder")["passed"]) == 5


@pytest.mark.parametrize("cpu_load", [1.5, 12])
def test_slowness_is_not_reported_as_loss(cpu_load: float, tmp_path: Path) -> None:
    requests = "a acquire lease/x 0..10 token=1 \n a look lease/x 20..30 refused error=NO_LEADER"
    history = histories.history(requests, answered_percent_min=60)
    history.header = msgspec.structs.replace(history.header, cpus=2, cpu_load=cpu_load)
    page = Page(report.write([(history, check_history(history))], tmp_path))
    assert "No violation was found, but the cluster was too slow" in page.text
    assert "No acknowledged write was lost" in page.text
    assert ("This machine was overloaded" in page.text) == (cpu_load == 12)
    assert cases(tmp_path)["failure"] == ["the cluster responds and recovers in time"]


def test_report_mentions_that_no_fault_was_injected(tmp_path: Path) -> None:
    assert "No fault was injected in this run." in Page(report.write([sample_runs.clean(faults=0)], tmp_path)).text


def test_overlapping_faults_are_reported_together(tmp_path: Path) -> None:
    history, verdict = sample_runs.clean()
    outages = [msgspec.structs.replace(each, alone=each.kind != "power-cut") for each in verdict.outages]
    page = Page(report.write([(history, msgspec.structs.replace(verdict, outages=tuple(outages)))], tmp_path))
    assert "Several at once (power-cut)" in page.text
    assert "several at once13.84 s" in page.text


def test_settings_are_shown_as_scenario_yaml(tmp_path: Path) -> None:
    history, verdict = sample_runs.clean()
    history.header = msgspec.structs.replace(history.header, settings={"cluster": {"nodes": 3}, "faults": ["kill"]})
    assert "cluster:\n  nodes: 3\nfaults:\n- kill\n" in Page(report.write([(history, verdict)], tmp_path)).text


def test_violations_link_to_their_details(tmp_path: Path) -> None:
    history, verdict = sample_runs.broken()
    page = Page(report.write([(history, verdict)], tmp_path))
    assert "Guarantees were violated 3 times" in page.text
    assert page.looks.count("finding") == 3
    assert set(page.links) == {"#run1-1", "#run1-2", "#run1-3"}
    assert {link[1:] for link in page.links} <= set(page.ids)
    for finding in verdict.findings:
        assert finding.text in page.text
    assert verdict.undecided[0] in page.text
    found = cases(tmp_path)
    assert len(found["failure"]) == 3
    assert len(found["skipped"]) == 2  # nobody can say that the rest is right
    whole = json.loads((tmp_path / "report.json").read_text())
    assert (whole["version"], whole["status"]) == (1, "broken")
    assert whole["runs"][0]["counts"] == {"twice": 1, "never": 1, "partially": 1, "other": 0, "slow": 0}
    assert msgspec.convert(whole["runs"][0]["verdict"], Verdict) == verdict


def test_report_highlights_operations_of_half_finished_work(tmp_path: Path) -> None:
    history, verdict = sample_runs.broken()
    half = msgspec.structs.replace(verdict, findings=verdict.findings[2:])
    assert Page(report.write([(history, half)], tmp_path)).looks.count("named") == 3


def nodes_only() -> tuple[History, Verdict]:
    """Somebody looked at the nodes, and nobody asked them for anything."""
    history, _ = sample_runs.empty()
    history.samples.append(Sample(at_us=1, node="n1", up=True))
    return history, Verdict(looked_at={"states of nodes": 1})


@pytest.mark.parametrize("make", [sample_runs.empty, nodes_only])
def test_empty_run_is_reported_as_untested(make: type, tmp_path: Path) -> None:
    page = Page(report.write([make()], tmp_path))
    assert "Nothing was tested, so this report proves nothing" in page.text
    assert "good" not in page.looks
    assert len(cases(tmp_path)["error"]) == 5
    assert json.loads((tmp_path / "report.json").read_text())["status"] == "untested"


def test_report_without_runs_is_untested(tmp_path: Path) -> None:
    assert "Nothing was tested" in Page(report.write([], tmp_path)).text


@pytest.mark.gate
def test_several_runs_produce_one_report(tmp_path: Path) -> None:
    """They are read one after another."""
    makers = [sample_runs.clean, sample_runs.empty, sample_runs.clean]
    page = Page(report.write((make() for make in makers), tmp_path))
    assert "No violation was found, but 1 of 3 runs tested nothing" in page.text
    assert [each for each in page.ids if each.startswith("run")] == ["run1", "run2", "run3"]
    assert "Agents sent 24,000 requests in 3 runs" in page.text


def test_history_text_is_escaped_in_report(tmp_path: Path) -> None:
    """In the page, in what its program reads, and in the test cases."""
    bad = "</script><script>alert(1)</script>\x00\x1b<!--\" onload='x' ]]>&amp;"
    history, verdict = sample_runs.broken()
    text = msgspec.json.encode(history).decode()
    for name in ("amber", "crawl-0", "n1", "kill-leader", "three-nodes-all-faults", "The leading sidecar"):
        text = text.replace(name, json.dumps(name + bad)[1:-1])
    finding = Finding(kind=bad, count="other", subject=f"lease/crawl-0{bad}", at_us=40_000_000, text=bad)
    accused = msgspec.structs.replace(verdict, findings=(*verdict.findings[:2], finding), undecided=(bad,))
    page = Page(report.write([(msgspec.json.decode(text, type=History), accused)], tmp_path))
    assert page.tags.count("script") == 1 + page.tags.count("figure")
    assert "alert(1)" in page.text
    assert len(cases(tmp_path)["failure"]) == 3


def test_report_loads_no_external_resources(tmp_path: Path) -> None:
    text = report.write([sample_runs.broken()], tmp_path).read_text(encoding="utf-8")
    assert not re.search(r"https?://|@import|url\(|<link|<img|fetch\(", text)


@pytest.mark.slow
def test_report_of_hour_long_run_stays_small(tmp_path: Path) -> None:
    history, verdict = sample_runs.clean(duration_s=3_600, rate_hz=30, faults=120)
    assert len(history.operations) > 100_000
    assert report.write([(history, verdict)], tmp_path).stat().st_size < 500_000


@pytest.mark.gate
def test_displayed_findings_are_capped(tmp_path: Path) -> None:
    history, verdict = sample_runs.broken()
    many = msgspec.structs.replace(verdict, findings=verdict.findings[:1] * 300)
    page = Page(report.write([(history, many)], tmp_path))
    assert page.looks.count("finding") == DETAILED_MAX
    assert {f"run1-{place}" for place in range(1, LISTED_MAX + 1)} <= set(page.ids)
    assert f"And {300 - LISTED_MAX} more" in page.text


def test_finding_shows_surrounding_operations() -> None:
    history, verdict = sample_runs.broken()
    finding = verdict.findings[0]
    found = around(history.operations, finding)
    assert len(found) == AROUND_MAX
    assert set(finding.operations) <= {(each.client, each.number) for each in found}
    assert {each.subject for each in found} == {finding.subject}
    nameless = around(history.operations, msgspec.structs.replace(finding, operations=()))
    assert nameless[0].start_us < finding.at_us < nameless[-1].start_us


def test_check_reports_all_readable_histories(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    good = tmp_path / "good.jsonl"
    bad = tmp_path / "bad.jsonl"
    save(histories.history("a.1 acquire lease/x 0..10 token=1"), good)
    bad.write_text("no history\n")
    assert command.main([str(bad), str(good), "--report", str(tmp_path / "out")]) == 2
    assert f"report: {tmp_path / 'out' / 'report.html'}" in capsys.readouterr().out
    assert [each["scenario"] for each in json.loads((tmp_path / "out" / "report.json").read_text())["runs"]] == [
        "golden"
    ]


def test_check_prints_verdict_when_report_is_unwritable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "good.jsonl"
    save(histories.history("a.1 acquire lease/x 0..10 token=1"), path)
    assert command.main([str(path), "--report", str(path / "under-a-file")]) == 2
    said = capsys.readouterr()
    assert "cannot write the report" in said.err
    assert "twice 0" in said.out
