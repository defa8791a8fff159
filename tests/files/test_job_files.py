"""Files of jobs: what they mean, and everything that is wrong with them, by line. And back: what is written is read."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tenure._api.jobs.options import JobOptions, job_spec
from tenure._base.durations import milliseconds
from tenure.v1 import job_pb2

from sidecar.cli.terminal.failures import USAGE, CliError, explain
from sidecar.files import job_files, job_yaml, times, yaml_nodes
from sidecar.files.errors import FileError
from sidecar.files.job_fields import Problem
from sidecar.files.job_files import Located, Reader
from sidecar.services.translate.job_specs import spec_message, spec_of
from sidecar.text import durations

MINIMAL = "owner: a, runbook_url: 'https://example.org/r'"
Write = Callable[[str], Path]


def failure_of(error: Exception) -> CliError:
    """Return the error as the CLI reports it."""
    failure = explain(error)
    assert failure is not None
    return failure


def read(text: str) -> tuple[list[Located], list[str]]:
    reader = Reader("f", "default")
    found = reader.read(text.encode())
    return found, [f"{problem.line}: {problem.text}" for problem in reader.problems]


def one(fields: str) -> job_pb2.JobDefinition:
    found, wrong = read(f"jobs: [{{name: n, {MINIMAL}, {fields}}}]")
    assert wrong == []
    return found[0].definition


def wrong_with(fields: str) -> str:
    """Return the error message for a job with these fields, one on each line."""
    lines = ["jobs:", "  - name: n", "    owner: a", "    runbook_url: https://example.org/r", *fields.split("\n")]
    _, wrong = read("\n".join("    " + line if n > 3 else line for n, line in enumerate(lines)))
    return "\n".join(wrong)


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        ('"0 9 * * *"', job_pb2.Schedule(cron="0 9 * * *")),
        ('"@hourly"', job_pb2.Schedule(cron="@hourly")),
        ("every 1h30m", job_pb2.Schedule(interval=job_pb2.IntervalSchedule(every_ms=5_400_000))),
        ("every 600", job_pb2.Schedule(interval=job_pb2.IntervalSchedule(every_ms=600_000))),
        ("manual", job_pb2.Schedule(manual=job_pb2.ManualSchedule())),
        ("{manual: true}", job_pb2.Schedule(manual=job_pb2.ManualSchedule())),
        ("{manual: {}}", job_pb2.Schedule(manual=job_pb2.ManualSchedule())),
        (
            "{every: 90s, anchor: '1970-01-01T00:00:30Z'}",
            job_pb2.Schedule(interval=job_pb2.IntervalSchedule(every_ms=90_000, anchor_wall_ms=30_000)),
        ),
        (
            "{interval: {every_ms: 90000}}",
            job_pb2.Schedule(interval=job_pb2.IntervalSchedule(every_ms=90_000)),
        ),
        ("{once: '1970-01-02T00:00:00.5+01:00'}", job_pb2.Schedule(once_wall_ms=82_800_500)),
        (
            "{once: 2026-07-01 09:00, zone: Europe/Berlin}",
            job_pb2.Schedule(once_wall_ms=1_782_889_200_000, zone="Europe/Berlin"),
        ),
        (
            "{cron: 0 2 * * *, zone: Europe/Berlin, dst_policy: shift, start: 2026-01-01, end_wall_ms: 1900000000000}",
            job_pb2.Schedule(
                cron="0 2 * * *", zone="Europe/Berlin", dst_policy=job_pb2.DST_POLICY_SHIFT,
                start_wall_ms=1_767_222_000_000, end_wall_ms=1_900_000_000_000,
            ),
        ),
    ],
)  # fmt: skip
def test_schedule_forms_are_parsed(schedule: str, expected: job_pb2.Schedule) -> None:
    assert one(f"schedule: {schedule}").spec.schedule == expected


def test_fields_accept_short_and_long_names() -> None:
    long = one("schedule: manual, timeout_ms: 600_000, retry: {initial_ms: 2000}, overlap_policy: buffer_one")
    short = one("schedule: manual, timeout: 10m, retry: {initial: 2s}, overlap_policy: buffer-one")
    assert long == short
    assert long.spec.timeout_ms == 600_000


def test_label_values_stay_strings() -> None:
    job = one("schedule: manual, labels: {version: 1.10, on: no}, selector: {version: [1.10, 2], zone: a}")
    assert dict(job.spec.labels) == {"version": "1.10", "on": "no"}
    assert [(term.key, list(term.values)) for term in job.spec.selector] == [
        ("version", ["1.10", "2"]),
        ("zone", ["a"]),
    ]


def test_tenant_comes_from_job_name_document_or_command() -> None:
    text = f"""
jobs: [{{name: a, schedule: manual, {MINIMAL}}}, {{name: acme/b, schedule: manual, {MINIMAL}}}]
---
tenant: second
jobs: [{{name: c, schedule: manual, {MINIMAL}}}, {{name: d, tenant: third, schedule: manual, {MINIMAL}}}]
"""
    found, wrong = read(text)
    assert wrong == []
    assert [job.name for job in found] == ["default/a", "acme/b", "second/c", "third/d"]


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ("payload: plain text", b"plain text"),
        ("payload: '123'", b"123"),
        ("payload: 123", b"123"),
        ("payload_json: {a: [1, 2.5, true, null, x, '7', no, 1.2.3]}", b'{"a":[1,2.5,true,null,"x","7","no","1.2.3"]}'),
        ("payload_json: text", b'"text"'),
        ("payload_json: [01069, +49351000000, -5, 0, 0.5, -007]", b'["01069","+49351000000",-5,0,0.5,"-007"]'),
        ("payload_base64: AAH/", b"\x00\x01\xff"),
    ],
)
def test_payload_forms_are_parsed(payload: str, expected: bytes) -> None:
    assert one(f"schedule: manual, {payload}").spec.payload == expected


def test_payload_file_is_relative_to_job_file(tmp_path: Path) -> None:
    (tmp_path / "p.bin").write_bytes(b"\x00payload")
    (tmp_path / "big.bin").write_bytes(bytes(70_000))
    file = tmp_path / "jobs.yaml"
    file.write_text(f"jobs: [{{name: n, schedule: manual, payload_file: p.bin, {MINIMAL}}}]")
    assert job_files.load([str(file)], "default").jobs[0].definition.spec.payload == b"\x00payload"
    for name, said in (("gone.bin", "No such file"), ("big.bin", "at most 65536")):
        file.write_text(f"jobs: [{{name: n, schedule: manual, payload_file: {name}, {MINIMAL}}}]")
        with pytest.raises(FileError, match=said):
            job_files.load([str(file)], "default")


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ("timout: 3m\nschedule: manual", "5: 'timout' is not a key of a job; did you mean timeout?"),
        ("schedule: manual\ncron: x", "6: 'cron' is not a key of a job; it belongs under schedule"),
        ("schedule: manual\nretry: {attempts: 3}", "6: 'attempts' is not a key of retry; did you mean attempts_max?"),
        ("schedule: manual\ntimeout: 10x", "6: timeout: '10x' is not a number with its unit"),
        ("schedule: manual\ntimeout: 3m\ntimeout_ms: 1", "7: timeout and timeout_ms are the same; use only one"),
        ("schedule: manual\ntimeout:", "6: timeout has no value"),
        ("schedule: manual\ntimeout: 3m\ntimeout: 4m", "7: key 'timeout' appears twice, first on line 6"),
        ("schedule: {every: 1d, start_wall_ms: 1797235200}", "if you meant seconds, write start: 2026-12-14T08:00:00Z"),
        ("schedule: manual\nselector: {zone: “a”}", "6: selector zone is “a”, with these quotes as a part of it"),
        ("schedule: “0 9 * * *”", "5: schedule is “0 9 * * *”, with these quotes as a part of it: it has “ (U+201C)"),
        ("schedule: manual\n\u00a0timeout: 5m", "no-break space; type a space"),
        ("schedule: manual\npriority: high", "6: priority is 'high'; it must be a whole number"),
        ("schedule: manual\npriority: 99999999999", "6: priority is 99999999999; that number is too large"),
        ("schedule: manual\npriority: 101", "6: priority is 101; allowed: -100 to 100"),
        ("schedule: manual\nretry: {on_failure: yes}", "6: on_failure is 'yes'; it must be true or false"),
        ("schedule: manual\noverlap_policy: skipp", "did you mean skip?"),
        ("schedule: manual\nmisfire_policy: all", "catch_up_max is 0; allowed: 1 to 1000, required with all"),
        ("schedule: manual\npayload: {a: 1}", "6: payload: it must be text; payload_json takes mappings and lists"),
        ("schedule: manual\npayload: a\npayload_json: b", "7: payload and payload_json are the same"),
        ("schedule: manual\npayload_json: .inf", "6: payload_json: .inf is not a JSON number"),
        ("schedule: manual\npayload_base64: '?'", "6: payload_base64: not base64"),
        ("schedule: manual\nlabels: [a]", "6: labels must be a mapping"),
        ("schedule: manual\nselector: a", "6: selector must be a mapping"),
        ("schedule: manual\nselector: [{key: a}]", "6: a term of a selector is a mapping of key and values"),
        ("schedule: manual\nowner: [a]", "owner"),
        ("schedule: 0 25 * * *", "5: schedule.cron hour is '25'; allowed: 0-23"),
        ("schedule:\n  cron: 0 0 30 2 *", "never fires"),
        ("schedule:\n  cron: 0 9 * * *\n  zone: Europe/Berln", "7: schedule.zone is 'Europe/Berln'"),
        ("schedule: {}", "5: a schedule has one of cron, every, once and manual; this one has none"),
        ("schedule: {cron: 0 9 * * *, every: 5m}", "not cron and every"),
        ("schedule: every 0", "5: schedule.every is 0s"),
        ("schedule: every 10ms", "5: schedule.every is 10ms: the shortest interval is one second; allowed: 1s to 366d"),
        ("schedule: 5m", "5: schedule is '5m'; did you mean 'every 5m'?"),
        ("schedule: every 5 min", "5: every: '5 min' is not a number with its unit: ms, s, m, h or d, as in 90s"),
        ("schedule: every 5 min", "did you mean 5m?"),
        (
            "schedule: 0 30 2 * * *",
            "'0 30 2 * * *': it has 6 fields, but seconds and years are not supported; allowed: five",
        ),
        ("schedule: manual\njitter: 2h", "6: jitter is 2h; allowed: less than starting_deadline (1h), or jitter"),
        ("schedule: manual\ntimeout_ms: 5", "6: timeout is 5ms; allowed: 1s to 7d"),
        (
            "schedule: {every: 1d, start: 2026-01-02T00:00:00Z, end: 2026-01-01T00:00:00Z}",
            "5: schedule.end is 2026-01-01T00:00:00Z; allowed: after start (2026-01-02T00:00:00Z)",
        ),
        ("schedule: manual\noverlap_policy: Forbid", "did you mean skip?"),
        ("schedule: manual\nmode: dry", "did you mean shadow?"),
        ("schedule:\n  once: 2026-03-29 02:30\n  zone: Europe/Berlin", "6: once: '2026-03-29 02:30' does not exist in"),
        ("schedule:\n  once: 2026-10-25 02:30\n  zone: Europe/Berlin", "occurs twice in Europe/Berlin"),
        ("schedule:\n  once: 2026-10-25 02:30", "6: once: '2026-10-25 02:30' has no UTC offset"),
        ("schedule:\n  once: 2026-13-25T02:30:00Z", "6: once: '2026-13-25T02:30:00Z' is not a time"),
        ("schedule: !!python/object:os.system x", "5: tag tag:yaml.org,2002:python/object:os.system"),
    ],
)  # fmt: skip
def test_error_reports_its_line(fields: str, said: str) -> None:
    assert said in wrong_with(fields)


def test_all_errors_are_reported_together_by_file(tmp_path: Path) -> None:
    first = tmp_path / "a.yaml"
    second = tmp_path / "b.yaml"
    first.write_text("jobs:\n- name: x\n  schedule: nonsense\n- nothing\n")
    second.write_text(
        f"jobs:\n- {{name: y, schedule: manual, {MINIMAL}}}\n- {{name: y, schedule: manual, {MINIMAL}}}\n"
    )
    with pytest.raises(FileError) as caught:
        job_files.load([str(first), str(second)], "default")
    assert failure_of(caught.value).status == USAGE
    lines = str(caught.value).splitlines()
    assert lines[0] == "5 errors, nothing was applied"
    for said in (f"{first}:2: x has no owner", f"{first}:3: schedule.cron is 'nonsense'", f"{first}:4: a job is a"):
        assert any(said in line for line in lines), lines
    assert f"{second}:3: default/y is defined twice" in lines[-1]
    found = [Problem(str(second), 1, "b"), Problem(str(first), 9, "a")]
    with pytest.raises(FileError, match=r"(?s)a\.yaml.*b\.yaml"):
        job_files.raise_problems(found, [str(first), str(second)])


@pytest.mark.parametrize(
    ("fields", "mistakes"),
    [
        # What cannot be read does not hide what is wrong beside it,
        ("schedule: 0 0 30 2 *\npayload: a\npayload_json: b\npriority: 101", [5, 7, 8]),
        ("schedule: every 0s\ntimout: 5m", [5, 6]),
        ("schedule:\n  every: 1 x\n  anchor: 2026-01-01T00:00:00Z\nlabels: [a]", [6, 8]),
        # and leads to no second mistake.
        ("schedule: manual\nmisfire_policy: all\ncatch_up_max: many", [7]),
        ("schedule: manual\nstarting_dedline: 5h\njitter: 2h", [6]),
        ("schedule: manual\nowner:", [6]),
        ("timeout: 5m", [2]),
    ],
)
def test_different_errors_are_each_reported_once(fields: str, mistakes: list[int]) -> None:
    assert [int(line.partition(":")[0]) for line in wrong_with(fields).splitlines()] == mistakes, wrong_with(fields)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "no jobs in"),
        ("jobs: {}", "jobs must be a list"),
        ("- a", "a document is a mapping with 'jobs:'"),
        ("jobs: []\njbos: []", "'jbos' is not a key of a document; did you mean jobs?"),
        ("jobs:\n- schedule: @every 3s", "line 2 has a schedule .* quote it"),
        ("limits: 1", "limits must be a list"),
        ("tenant: acme\n---\njobs: []", "a document is a mapping with"),
        ("a: [", "not YAML"),
        ("jobs:\n\t- name: n", ":2: not YAML: .* at '.t- name: n'"),
        ("```yaml\njobs: []\n```", ":1: not YAML: .* at '```yaml'"),
        ("jobs:\n  - name:\u00a0n\n    owner: a", "no-break space"),
        ("jobs:\n  - name: {{ .name }}-x\n    owner: a", "template"),
        ("a: \x01", "not YAML"),
        ("jobs: *a", "no such anchor"),
        ("jobs: &a [*a]", "refers to a node that contains it"),
        ("[" * 100, "nested deeper than"),
        ("[" * 100_000, "nest"),
        ("? [a]\n: b", "a key must be text"),
    ],
)
def test_non_job_file_is_usage_error(text: str, said: str, tmp_path: Path) -> None:
    file = tmp_path / "f.yaml"
    file.write_text(text)
    with pytest.raises(FileError, match=said) as caught:
        job_files.load([str(file)], "default")
    assert failure_of(caught.value).status == USAGE


def test_unreadable_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(FileError, match="No such file"):
        job_files.load([str(tmp_path / "gone")], "default")
    (tmp_path / "latin").write_bytes(b"jobs: []\n# \xe4")
    with pytest.raises(FileError, match="latin:2: not UTF-8"):
        job_files.load([str(tmp_path / "latin")], "default")
    with pytest.raises(FileError, match="twice"):
        job_files.load(["-", "-"], "default")


def test_alias_expansion_is_bounded() -> None:
    lines = ["x-0: &a0 [xxxxxxxxxxxxxxxx]"]
    lines += [f"x-{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 12)]
    _, wrong = read("\n".join([*lines, "jobs: []"]))
    assert any("with its aliases expanded" in each for each in wrong)


def test_yaml_anchors_and_merges_are_supported() -> None:
    text = f"""
x-base: &base {{{MINIMAL}, schedule: manual, timeout: 5m}}
jobs:
  - {{<<: *base, name: a}}
  - {{<<: *base, name: b, timeout: 6m}}
"""
    found, wrong = read(text)
    assert wrong == []
    assert [job.definition.spec.timeout_ms for job in found] == [300_000, 360_000]


ANY_TEXT = st.text(max_size=40)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | ANY_TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(ANY_TEXT, inner, max_size=4),
    max_leaves=12,
)


@settings(deadline=None, print_blob=True)
@given(payload=st.binary(max_size=64) | ANY_TEXT.map(str.encode) | JSON.map(job_files.compact_json))
@pytest.mark.gate
def test_every_payload_round_trips_through_yaml(payload: bytes) -> None:
    job = job_pb2.JobDefinition(tenant="t", name="n", spec=one("schedule: manual").spec)
    job.spec.payload = payload
    found, wrong = read(job_yaml.file_of([job]))
    assert wrong == []
    assert found[0].definition == job


PRINTABLE = st.text(min_size=1, max_size=20).filter(lambda text: text.isprintable() and text.strip() == text)


@st.composite
def specs(draw: st.DrawFn) -> job_pb2.JobSpec:
    spec = job_pb2.JobSpec(
        owner=draw(PRINTABLE), runbook_url="https://example.org/r", description=draw(ANY_TEXT),
        jitter_ms=draw(st.integers(0, 900)), timeout_ms=draw(st.integers(1_000, 600_000_000)),
        priority=draw(st.integers(-100, 100)), payload=draw(st.binary(max_size=20)),
        overlap_policy=draw(st.sampled_from(list(job_pb2.OverlapPolicy.values())[:5])),
        buffer_max=draw(st.sampled_from([1, 100, 1000])), mode=draw(st.sampled_from(job_pb2.JobMode.values())),
        labels=draw(st.dictionaries(PRINTABLE, ANY_TEXT, max_size=3)),
        delivery=draw(st.sampled_from(job_pb2.Delivery.values())),
    )  # fmt: skip
    if draw(st.booleans()):
        spec.canary.percent = draw(st.integers(1, 99))
        spec.canary.label = draw(PRINTABLE)
        spec.canary.value = draw(ANY_TEXT)
    for key in draw(st.sets(PRINTABLE, max_size=3)):
        spec.selector.add(key=key, values=draw(st.lists(ANY_TEXT, min_size=1, max_size=3)))
    kind = draw(st.sampled_from(["cron", "interval", "once", "manual"]))
    if kind == "cron":
        spec.schedule.cron = draw(st.sampled_from(["*/5 * * * *", "@hourly", "0 9 * * mon-fri", "0 0 L * *"]))
    elif kind == "interval":
        spec.schedule.interval.every_ms = draw(st.integers(1_000, 10**9))
        spec.schedule.interval.anchor_wall_ms = draw(st.integers(0, 10**13))
    elif kind == "once":
        spec.schedule.once_wall_ms = draw(st.integers(1, 10**13))
    else:
        spec.schedule.manual.SetInParent()
    spec.schedule.zone = draw(st.sampled_from(["", "Europe/Berlin", "Asia/Kathmandu"]))
    return spec


@settings(deadline=None, print_blob=True)
@given(spec=specs())
@pytest.mark.gate
def test_exported_job_round_trips_through_apply(spec: job_pb2.JobSpec) -> None:
    meant = spec_of(spec, "spec")
    job = job_pb2.JobDefinition(tenant="t", name="n", spec=spec_message(meant))
    found, wrong = read(job_yaml.file_of([job]))
    assert wrong == []
    assert spec_of(found[0].definition.spec, "spec") == meant


@pytest.mark.parametrize("text", ["»", "“a”", "'a'", "„a“"])
def test_quotes_that_belong_to_a_text_are_kept(text: str) -> None:
    job = job_pb2.JobDefinition(tenant="t", name="n", spec=one("schedule: manual").spec)
    job.spec.labels["said"] = job.spec.owner = text
    found, wrong = read(job_yaml.file_of([job]))
    assert wrong == []
    assert found[0].definition == job


def test_a_diff_shows_what_changed() -> None:
    before = one("schedule: manual, timeout: 10m").spec
    after = one("schedule: manual, timeout: 20m, payload: x").spec
    lines = job_yaml.spec_diff("t/n", before, after, "revision 1", "revision 2")
    assert lines[:2] == ["--- t/n (revision 1)", "+++ t/n (revision 2)"]
    assert {line for line in lines[3:] if line[0] in "+-"} == {"-timeout: 10m", "+timeout: 20m", "+payload: (a value)"}
    assert job_yaml.spec_diff("t/n", before, before, "a", "b") == []


@given(ms=st.integers(0, 10**13))
def test_durations_and_timestamps_round_trip(ms: int) -> None:
    assert durations.parse_duration(durations.write_duration(ms)) == ms
    if ms:
        assert times.parse_moment(times.rfc3339(ms), None) == ms
        assert times.parse_moment(times.rfc3339(ms, "America/St_Johns"), None) == ms


def test_relative_and_local_times_are_parsed() -> None:
    now = times.parse_moment("2026-03-30T01:30:00+02:00", None)  # still the 29th in UTC
    berlin = "Europe/Berlin"
    assert times.parse_when("09:00", berlin, now) == times.parse_moment("2026-03-30T09:00:00+02:00", None)
    assert times.parse_when("yesterday  9:00", berlin, now) == times.parse_moment("2026-03-29T09:00:00+02:00", None)
    assert times.parse_when("2026-03-28 09:00", berlin, now) == times.parse_moment("2026-03-28T09:00:00+01:00", None)
    assert times.parse_when(str(now), berlin, 0) == now
    for text in ("noon", "25:00", "2026-02-30", "yesterday 02:30", "2026-03-28T09:00:00+25:00", "99999999999999999"):
        with pytest.raises(ValueError, match="not"):
            times.parse_when(text, berlin, now)


@given(text=st.text(alphabet="ab:{}[],&*<>-\n \"'|?!#%0.", max_size=60))
def test_parser_never_raises_on_arbitrary_text(text: str) -> None:
    documents, wrong = yaml_nodes.parse(text)
    for document in documents:
        try:
            yaml_nodes.value(document)
        except yaml_nodes.YamlError as error:
            wrong.append(error)
    assert all(error.line >= 1 for error in wrong)


def test_file_accepts_python_option_names() -> None:
    """Options that Python accepts beside the schedule are accepted there in a file too."""
    options: JobOptions = {
        "owner": "team-a", "runbook_url": "https://example.org/r", "schedule": "0 9 * * *", "zone": "Europe/Berlin",
        "dst_policy": "shift", "exclude": ["12-25"], "run_timeout": "10m", "jitter": "30", "attempts_max": 9,
        "retry_initial": "2s", "retry_max": "90s", "retry_multiplier_percent": 150, "retry_jitter_percent": 10,
        "retry_on_failure": False, "retry_on_timeout": False, "catch_up_window": "1h30m", "priority": 3,
    }  # fmt: skip
    found, wrong = read(json.dumps({"jobs": [{"name": "n", **options}]}))
    assert wrong == [] and found[0].definition.spec == job_spec(options)
    both = "schedule: {manual: true, zone: UTC}\nzone: UTC\nretry: {initial: 1s}\nretry_max: 2s"
    assert "6: zone is also set under schedule; set it only once" in wrong_with(both)
    assert "retry" not in wrong_with(both)
    assert "8: retry also sets max: keep only one" in wrong_with(both.replace("initial", "max"))
    del options["retry_on_timeout"]
    mixed, wrong = read(json.dumps({"jobs": [{"name": "n", **options, "retry": {"on_timeout": False}}]}))
    assert wrong == [] and mixed[0].definition.spec == found[0].definition.spec
    assert "did you mean zone?" in wrong_with("schedule: manual\ntimezone: UTC")


@pytest.mark.gate
@given(text=st.from_regex(r"([0-9]{1,4}(ms|s|m|h|d)){1,3}|[0-9]{1,6}", fullmatch=True))
def test_python_client_parses_durations_identically(text: str) -> None:
    assert milliseconds(text, "time", 366 * times.DAY_MS) == durations.parse_duration(text)


def test_invalid_zone_is_reported_once() -> None:
    assert len(wrong_with("schedule: {cron: '0 3 * * *', zone: [a]}").splitlines()) == 1
