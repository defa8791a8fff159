"""A wrong job option raises one line in Python's terms, and the client rejects only what the sidecar rejects."""

from __future__ import annotations

import itertools
import re
import traceback
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest
import tenure
from tenure._api.jobs.checks import find_problems, reword_rejection
from tenure._api.jobs.options import job_spec

from sidecar.services.calls.errors import ApiError
from sidecar.services.translate.job_specs import spec_of

REQUIRED: dict[str, Any] = {"owner": "me", "runbook_url": "https://runbooks.test/x"}
API_TERMS = re.compile(r"[A-Z]+_[A-Z]+|jobs\[|spec\.|_ms\b|[Pp]roto|\n|has no attribute|' object is not|built-in")
VALUES: list[Any] = [
    -101, -1, 0, 0.5, 1, 2, 99, 101, 1_001, 10_001, 10**15 + 1, 2**53 + 1, 2**70, float("inf"), float("nan"), True,
    "", " ", "x", "a/b", "x*", "x" * 1_025, "\ud800", "06:00", "6:00", "24:00", "8d", "32d", "every 0s",
    "all", "allow", "retry", "at_most_once", "https://hooks.test/a", "ftp://hooks.test", "http://", "Asia/Tokyo",
    "@daily", "asia/tokyo", "Europe/Berlim", "PST", "../etc", b"\xff", bytes(65_537), object(),
    [], [1], ["x"] * 9, ["/x"], ["12-25"], ["13-01"],
    [date(2030, 1, 1)], ["2030-01-02/2030-01-01"], ["2030-01-01 10:00"], ["9999-12-31"], {}, {"a": 1}, {"a": "b"},
    {"": "b"}, {"a": []}, {"a": "x" * 300}, {"percent": 100, "label": "a"}, {"percent": 5}, {"within": 0},
    {"percent": 5, "label": "a", "value": "b"}, {"required": "never"}, {"notify": "a/b"}, {"notify": 5},
    date(2030, 1, 1), datetime(2030, 1, 1), datetime(1960, 1, 1, tzinfo=UTC), datetime(2030, 1, 1, tzinfo=UTC),
    timedelta(days=-1), timedelta(days=400),
]  # fmt: skip


def define(**options: Any) -> None:
    tenure.Agent("shop").job("report", **REQUIRED | options)


def ask_sidecar(options: Any) -> tenure.InvalidArgument | None:
    """Return the error with which the sidecar's own validation rejects these options."""
    try:
        spec_of(job_spec(options), "jobs[0].spec")
    except ApiError as error:
        return tenure.InvalidArgument(error.message, reason=error.reason, facts=dict(error.facts))
    return None


@pytest.mark.parametrize("name", tenure._api.jobs.options.HandlerOptions.__annotations__)
@pytest.mark.gate
def test_invalid_option_values_are_rejected_consistently(name: str) -> None:
    for value, base in itertools.product(VALUES, ({}, {"schedule": "@daily", "zone": "UTC"})):
        options: Any = REQUIRED | base | {name: value}
        messages = []
        try:
            spec = job_spec(options)
        except (TypeError, ValueError) as error:
            messages.append(str(error))
        else:
            rejection = ask_sidecar(options)
            if rejection is not None:
                messages.append(str(reword_rejection(rejection, "report", spec, options)))
            for problem in itertools.islice(find_problems(spec), 1):
                assert rejection is not None, (value, problem)
                assert rejection.field.startswith(f"jobs[0].spec.{problem.field}"), value
        for message in messages:
            assert name in message and not API_TERMS.search(message) and len(message) < 300, (value, message)


@pytest.mark.gate
def test_the_client_accepts_every_cron_expression_that_the_sidecar_accepts() -> None:
    atoms = ["*", "0", "1", "01", "+1", "1_0", "5", "7", "12", "31", "60", "L", "LW", "5L", "jan", "SUN", "fri", ""]
    terms = [*atoms, *map("-".join, itertools.product(atoms, atoms))]
    for term, suffix, index in itertools.product(terms, ("", "/2", "/+2", "#2", "#02"), range(5)):
        options: Any = REQUIRED | {"schedule": " ".join(term + suffix if at == index else "*" for at in range(5))}
        if any(find_problems(job_spec(options))):
            assert ask_sidecar(options) is not None, options["schedule"]


@pytest.mark.parametrize(
    ("options", "kind", "message"),
    [
        ({"misfire_policy": "all"}, tenure.InvalidArgument, "job 'report': misfire_policy='all' needs catch_up_max"),
        ({"overlap_policy": "allow"}, tenure.InvalidArgument, "overlap_policy='allow' needs concurrent_max"),
        ({"timeout": "8d"}, tenure.InvalidArgument, ": timeout must be from '1s' to '7d', not '8d'"),
        ({"schedule": "0 25 * * *"}, tenure.InvalidArgument, "schedule is '0 25 * * *': hour '25'; allowed: 0-23"),
        ({"zone": "asia/tokyo"}, tenure.InvalidArgument, "did you mean Asia/Tokyo?"),
        ({"owner": None}, tenure.InvalidArgument, "owner is required"),
        ({"payload": bytes(65_537)}, tenure.TooLarge, "payload has 65537 bytes, and the limit is 65536"),
    ],
)
@pytest.mark.process
def test_invalid_option_raises_short_traceback_in_agent_run(address, options, kind, message) -> None:
    agent = tenure.Agent("shop", address)
    agent.job("report", **REQUIRED | options)(lambda run: None)
    with pytest.raises(kind, match=re.escape(message)) as caught:
        agent.run()
    assert not API_TERMS.search(str(caught.value))
    assert len(traceback.extract_tb(caught.tb)) == 1


@pytest.mark.parametrize(
    ("options", "kind", "message"),
    [
        ({"priority": "high"}, tenure.UnsupportedType, "priority must be a whole number, not 'high'"),
        ({"shedule": "@daily"}, TypeError, "a job has no option shedule (did you mean schedule?)"),
        ({"mode": "dry"}, ValueError, "mode must be one of live, shadow, not 'dry'"),
        ({"after": 5}, ValueError, "only apply_job accepts it"),
    ],
)
def test_invalid_decorator_option_raises_short_traceback(
    options: dict[str, Any], kind: type[Exception], message: str
) -> None:
    with pytest.raises(kind, match=re.escape(message)) as caught:
        define(**options)
    assert type(caught.value) is kind
    assert len(traceback.extract_tb(caught.tb)) <= 3  # this test, `define` and `Agent.job`
    assert "".join(traceback.format_exception(caught.value)).count("Traceback") == 1


@pytest.mark.process
def test_sidecar_rejection_raises_short_traceback(address: str) -> None:
    agent = tenure.Agent("shop", address)
    agent.job("report", zone="Europe/Berlim", **REQUIRED)(lambda run: None)
    with pytest.raises(tenure.InvalidArgument, match=r"job 'report': zone is .*did you mean Europe/Berlin") as caught:
        agent.run()
    assert not API_TERMS.search(str(caught.value))
    assert len(traceback.extract_tb(caught.tb)) == 1
    with tenure.connect_sync(address) as client, pytest.raises(tenure.InvalidArgument) as caught:
        client.apply_job("report", misfire_policy="all", **REQUIRED)
    assert str(caught.value).startswith("job 'report': misfire_policy='all' needs catch_up_max")
    assert (caught.value.field, caught.value.reason) == ("jobs[0].spec.catch_up_max", "FIELD_REQUIRED")
    assert len(traceback.extract_tb(caught.tb)) <= 3


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"free": True, "estimated_tokens": 5}, "estimated_tokens contradicts free=True"),
        ({"max_cost_micros": 4, "estimated_cost_micros": 5}, "estimated_cost_micros must be at most max_cost_micros"),
    ],
)
def test_contradictory_estimate_is_rejected_in_python_terms(options: Any, text: str) -> None:
    rejection = ask_sidecar(REQUIRED | options)
    assert rejection is not None
    assert text in str(reword_rejection(rejection, "report", job_spec(REQUIRED | options), options))
