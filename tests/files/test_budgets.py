"""Budgets in files, costs that programs write, and jobs that share a minute."""

import pytest

from sidecar.cli.jobs.budget_changes import find_changes
from sidecar.cli.terminal.failures import CliError
from sidecar.files import crowds, job_yaml
from sidecar.files.job_files import Reader
from tests.services.work import definition


def read(text):
    reader = Reader("jobs.yaml", "acme")
    reader.read(text.encode())
    return [budget for budget, _ in reader.budgets], "\n".join(map(str, reader.problems))


def test_budgets_round_trip_through_yaml():
    found, wrong = read("""budgets:
      - {name: a, tokens: [1.5M/hour, 7/month], usd: $0.000001/day, default_estimate: {usd: 0.40}, parent: b}
      - {name: b, usd: 1_000/month, fleet: true, all_jobs: true, zone: Asia/Tokyo, when_spent: ask}""")
    assert not wrong
    assert [[cap.amount for cap in each.spec.caps] for each in found] == [[1, 1_500_000, 7], [10**9]]
    assert read(job_yaml.file_of([], found)) == (found, "")
    assert [change.after.name for change in find_changes({}, found)] == ["b", "a"]


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ("zone: UTC", "a name and a cap"),
        ("usd: 10", "write 10/hour, /day or /month"),
        ("usd: -1/day", "is not an amount"),
        ("usd: 0.0000001/day", "six decimals"),
        ("tokens: 9999999B/day", "at most 1000000B"),
        ("usd: [1/day, 2/day]", "one cap for each unit and window"),
        ("usd: 1/day, zone: Berlin", "Europe/Berlin"),
        ("usd: 1/day, token: 1/day", "did you mean tokens?"),
        ("usd: 1/day, when_spent: stop", "skip, wait, ask"),
        ("usd: 1/day, default_estimate: 5", "must be a mapping"),
        ("usd: 1/day, runbook_url: 'javascript:x'", "http or https"),
    ],
)
def test_budget_error_has_line_and_remedy(fields, said):
    _, wrong = read(f"budgets:\n  - {{name: a, {fields}}}")
    assert wrong.startswith("jobs.yaml:2: ")
    assert said in wrong


@pytest.mark.parametrize(("parent", "said"), [("a", "form a cycle"), ("b", "no such budget")])
def test_budget_parents_are_checked_before_apply(parent, said):
    with pytest.raises(CliError, match=said):
        find_changes({}, read(f"budgets: [{{name: a, usd: 1/day, parent: {parent}}}]")[0])


def test_many_jobs_due_in_one_minute_cause_warning():
    def warning(count, cron="0 2 * * *", **more):
        jobs = [definition(f"j{number}", schedule={"cron": cron}, **more) for number in range(count)]
        return crowds.warning([*jobs, definition("hourly", schedule={"cron": "@hourly"})], 1)

    assert warning(9).startswith("10 jobs are due in the same minute, 1970-01-01T02:00:00Z: j0, j1, j2")
    assert warning(8) == warning(20, jitter_ms=60_000) == warning(20, limits=["api"]) == warning(20, "* * * * *") == ""
