"""The verdicts on an effect's errors, from the table that both clients test."""

import json
from pathlib import Path

import pytest
from tenure._inspection.library_errors.verdicts import Evidence, Verdict, decide_verdict

TABLE = json.loads((Path(__file__).parents[4] / "clients/conformance/errors.json").read_text())
CASES = [case for cases in TABLE["rules"].values() for case in cases if case.get("only", "python") == "python"]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_verdict_follows_the_shared_table(case):
    given = case["given"]
    options = {"has_one_write": "oneWrite" in given, "may_repeat": "repeats" in given}
    assert decide_verdict(Evidence(case["evidence"]), **options) is Verdict(case["then"])


def test_table_covers_all_evidence():
    assert {case["evidence"] for case in CASES} == set(TABLE["evidence"]) == {each.value for each in Evidence}
