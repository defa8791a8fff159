"""Summarizes a run for the header of the HTML report and for the JSON and JUnit output."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, get_args
from xml.etree.ElementTree import Element, indent, tostring

import msgspec

from chaos.formatting import count_attempts
from chaos.history import History
from chaos.report.markup import tag
from chaos.verdict import Count, Verdict

VERSION = 1
COUNTS: tuple[Count, ...] = get_args(Count)
# The names of the JUnit test cases.
GUARANTEES: dict[Count, str] = {
    "twice": "nothing happens twice",
    "never": "nothing is lost or left out",
    "partially": "nothing is left half done",
    "other": "every answer is right, and nothing leaks",
    "slow": "the cluster responds and recovers in time",
}

# "kept": all checks passed. "broken": a guarantee was violated. "undecided": no violation was found, but the check of
# some leases, records or switches was inconclusive. "untested": nothing was checked. "slow": the only findings are
# missed time limits.
Status = Literal["kept", "broken", "slow", "undecided", "untested"]


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of one run, as written to ``report.json``."""

    scenario: str
    about: str
    command: str
    seed: int
    started_wall_ms: int
    duration_ms: int
    operations: int
    faults: int
    status: Status
    counts: dict[str, int]
    # For each kind of failure, the number of actions that could have failed in that way. For example: {"twice":
    # {"leases granted": 12}}.
    tried: dict[Count, dict[str, int]]
    verdict: Verdict


def summarize(history: History, verdict: Verdict) -> Summary:
    header = history.header
    attempts = count_attempts(history)
    return Summary(
        scenario=header.scenario,
        about=header.about,
        command=header.command,
        seed=header.seed,
        started_wall_ms=header.started_wall_ms,
        duration_ms=history.end_us // 1000,
        operations=len(history.operations),
        faults=len(history.faults),
        status=_status(verdict, attempts),
        counts={each: verdict.count(each) for each in COUNTS},
        tried=attempts,
        verdict=verdict,
    )


def _status(verdict: Verdict, attempts: dict[Count, dict[str, int]]) -> Status:
    if verdict.findings:
        return "slow" if verdict.count("slow") == len(verdict.findings) else "broken"
    if not any(verdict.looked_at.values()) or not any(attempts.values()):
        return "untested"
    return "undecided" if verdict.undecided else "kept"


def worst(summaries: Sequence[Summary]) -> Status:
    order: tuple[Status, ...] = ("broken", "slow", "untested", "undecided", "kept")
    return min((each.status for each in summaries), key=order.index, default="untested")


def as_json(summaries: Sequence[Summary]) -> bytes:
    whole = {"version": VERSION, "status": worst(summaries), "runs": summaries}
    return msgspec.json.format(msgspec.json.encode(whole), indent=2) + b"\n"


def as_junit(summaries: Sequence[Summary]) -> bytes:
    """Return JUnit XML with a suite per run and a case per guarantee. A run that checked nothing is an error."""
    suites = [_suite(summary) for summary in summaries]
    root = tag("testsuites", *suites, name="chaos")
    indent(root)
    document: bytes = tostring(root, encoding="utf-8", xml_declaration=True)
    return document


def _suite(summary: Summary) -> Element:
    cases = [_case(summary, count) for count in COUNTS]
    found = [child.tag for case in cases for child in case]
    properties = tag("properties", *(
        tag("property", name=name, value=value)
        for name, value in {"command": summary.command, "seed": summary.seed, **summary.verdict.looked_at}.items()
    ))  # fmt: skip
    return tag(
        "testsuite", properties, *cases, name=summary.scenario, tests=len(cases), failures=found.count("failure"),
        errors=found.count("error"), skipped=found.count("skipped"), time=summary.duration_ms / 1000,
    )  # fmt: skip


def _case(summary: Summary, count: Count) -> Element:
    case = tag("testcase", classname=f"chaos.{summary.scenario}", name=GUARANTEES[count])
    findings = [each for each in summary.verdict.findings if each.count == count]
    if findings:
        text = "\n".join(f"{each.kind}: {each.text} ({each.subject}, at {each.at_us} us)" for each in findings)
        text = f"{text}\n{summary.verdict.overload}".strip()
        case.append(tag("failure", text, message=findings[0].text, type=findings[0].kind))
    elif summary.status == "untested":
        case.append(tag("error", message="nothing was checked: this run proves nothing", type="untested"))
    elif summary.verdict.undecided:
        case.append(tag("skipped", message="not decided: " + "; ".join(summary.verdict.undecided)))
    return case
