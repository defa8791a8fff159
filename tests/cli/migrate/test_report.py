"""``tenure migrate report``: the file, the reasons for differences, and the verdict with a real sidecar."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
from hypothesis import given
from hypothesis import strategies as st
from tenure.v1 import job_pb2

from sidecar.cli import app
from sidecar.files import times
from sidecar.files.errors import FileError
from sidecar.migrate import old_runs
from sidecar.migrate.pairing import Comparison, Span
from sidecar.services.translate import job_specs
from tests.support import sidecars
from tests.support.waiting import wait_until

JOB = {"owner": "tests", "runbook_url": "https://example.org/"}
DAILY = {"cron": "0 9 * * *"}
AGREE = ["27 09:00:59", "28 08:59:58", "29 09:00"]


def at(text):
    """A time in March 2026. The 27th is a Friday, and on the 29th Europe's clocks change."""
    return times.parse_moment(f"2026-03-{text}", "UTC")


def compared(schedule, starts, history=(), **job):
    job = job_pb2.Job(spec={"schedule": schedule, "mode": "JOB_MODE_SHADOW"}, **{"workers": 1, **job})
    history = [job_pb2.Occurrence(**each) for each in history]
    return Comparison(job, history, [at(each) for each in starts], Span(at("27"), at("29 23:00"), 60_000))


@pytest.mark.parametrize(
    ("schedule", "starts", "said"),
    [
        (DAILY, [*AGREE, "29 09:00:01"], "started it again"),
        (DAILY, AGREE[::2], "never started it on a Saturday"),
        (DAILY, [*AGREE[:2], "29 11:00:03"], "2.0 h later; it may have another zone than UTC"),
        (DAILY, [*AGREE[:2], "29 09:01:01"], "61.0 s later, which is more than --tolerance"),
        ({"cron": "0 9 * * 1-6"}, AGREE, "only the old scheduler, on a Sunday"),
        (DAILY | {"exclude": ["03-28"]}, AGREE, "'exclude' leaves this time out"),
        (DAILY | {"end_wall_ms": at("29")}, AGREE, "outside the job's 'start' and 'end'"),
        ({"cron": "30 2 * * *", "zone": "Europe/Berlin"}, ["27 01:30", "28 01:30"], "only Tenure, at a clock change"),
        ({"interval": {"every_ms": 86_400_000}}, ["27", "28", "29 00:07"], "set 'anchor'"),
        ({"cron": "0 9,10 27 * *"}, AGREE[:1], "was down or busy"),
        ({"cron": "0 9 27 * *"}, [], "no start under this name"),
    ],
)
def test_each_difference_has_its_reason(schedule, starts, said):
    comparison = compared(schedule, starts)
    (difference,) = [row.difference for row in comparison.rows if row.difference]
    assert said in difference and comparison.obstacles(0)[0].startswith("1 difference")


def test_missed_occurrence_counts_as_difference():
    missed = {"first_due_wall_ms": at("28 09:00"), "due_wall_ms": at("29 09:00"), "reason": "misfire_skip"}
    rows = compared(DAILY, AGREE, [missed | {"state": "OCCURRENCE_STATE_MISSED"}]).rows
    assert [row.tenure for row in rows] == ["computed", "missed", "missed"]
    assert "would not have run it: it was due while nothing could be started" in rows[1].difference


def test_job_is_ready_to_migrate_only_with_full_evidence():
    seen = [{"due_wall_ms": at("29 09:00"), "reason": "shadow"}]
    assert compared(DAILY, AGREE, seen).obstacles(2 * times.DAY_MS) == []
    for said, (obstacle,) in {
        "the file covers": compared(DAILY, AGREE, seen).obstacles(3 * times.DAY_MS),
        "no due time has reached": compared(DAILY, AGREE).obstacles(0),
        "no agent serves": compared(DAILY, AGREE, seen, workers=0).obstacles(0),
        "the switch k1": compared(DAILY, AGREE, seen, switch_id="k1").obstacles(0),
        "only 2 of the 3": compared({"cron": "0 9 28,29 * *"}, AGREE[1:], seen).obstacles(0),
    }.items():
        assert obstacle.startswith(said)


def test_manual_and_one_shot_jobs_can_be_ready():
    assert compared({"manual": {}}, [], workers=0).obstacles(0) == []
    assert compared({"manual": {}}, AGREE).obstacles(0)[0].startswith("3 differences")
    assert compared({"once_wall_ms": at("31")}, []).obstacles(0) == []
    assert compared({"once_wall_ms": at("31")}, [], workers=0).obstacles(0) == ["no agent serves the job"]


@pytest.mark.parametrize("schedule", [DAILY, {"cron": "0 12 * * *"}], ids=["trimmed", "rescheduled"])
def test_old_starts_after_switch_over_need_no_history(schedule):
    modes = {"26": "JOB_MODE_SHADOW", "28": "JOB_MODE_LIVE", "30": "JOB_MODE_LIVE"}
    revisions = [job_pb2.JobRevision(revision=int(day), wall_ms=at(day), spec={"mode": modes[day]}) for day in modes]
    starts = [at(each) for each in AGREE]
    span = Span(at("27"), at("30"), 60_000)
    rows = Comparison(job_pb2.Job(spec={"schedule": schedule}), [], starts, span, revisions).rows
    assert [(row.old_ms, row.tenure) for row in rows] == [(start, "no record") for start in starts[1:]]


@pytest.mark.gate
@given(st.lists(st.builds("{} {}:{}".format, st.integers(27, 29), st.integers(0, 22), st.sampled_from(["00", "59"]))))
def test_comparison_has_row_for_every_old_run_and_due_time(starts):
    rows = compared({"cron": "0 */6 * * *"}, starts).rows
    assert sorted(row.old_ms for row in rows if row.old_ms) == sorted(map(at, starts))
    due = [row.due_ms for row in rows if row.due_ms and "again" not in row.difference]
    assert due[:12] == list(range(at("27"), at("30"), 6 * 3_600_000))


def test_old_run_lines_are_parsed_in_every_format(tmp_path):
    ms = at("27 09:00:00.250")
    lines = ["name,time", "# a comment", "", '"a, b","2026-03-27T09:00:00.25Z"', "a, b\t2026-03-27 10:00:00,250"]
    lines += [" a, b | 2026-03-27 09:00:00.250123+00", f"a, b {ms}", f"a, b;{ms / 1000}"]
    (tmp_path / "old").write_text("\r\n".join(lines), encoding="utf-16")
    assert old_runs.read(str(tmp_path / "old"), "Europe/Berlin") == {"a, b": [ms] * 5}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "has no start"),
        ("a,2026-03-27 09:00\nb", "old:1: .* has no UTC offset\n.*old:2: 'b' is not a name and a time"),
        ("a,12\n" * 13, "and 3 more"),
    ],
)
def test_invalid_file_is_rejected(tmp_path, text, said):
    (tmp_path / "old").write_text(text)
    with pytest.raises(FileError, match=said):
        old_runs.read(str(tmp_path / "old"), None)


@pytest.mark.process
def test_migration_report_works_end_to_end(tmp_path, capsys, monkeypatch):
    file = tmp_path / "old.csv"

    def report(*arguments):
        status = app.run(["migrate", "report", *arguments, "--address", sidecar.address, "--timeout", "60", "--check"])
        return f"{status} {''.join(capsys.readouterr())}"

    def last(state):
        def found():
            return [each.due_wall_ms for each in client.occurrences("tick") if state in (each.state, each.reason)]

        wait_until(found, 60)
        return found()[0]

    with (
        sidecars.running_sync() as sidecar,
        ThreadPoolExecutor() as pool,
        tenure.connect_sync(sidecar.address) as client,
    ):
        client.apply_job("tick", schedule="every 1s", mode="shadow", **JOB)
        file.write_text("".join(f"tick,{at('27') + second * 1_000 + 300}\n" for second in range(121)))
        assert "no agent serves the job" in report(str(file), "--for", "2m")
        client.job("tick")(lambda run: None)
        pool.submit(client.work)
        due = last("shadow")
        said = report(str(file), "--for", "2m")
        assert said.startswith("0 default/tick: ready; all 121 due times agree") and "and 101 more" in said
        assert "you can switch the old scheduler off" in said and "warning" not in said
        assert "keep the old scheduler: 0 of 1 job ready" in report(str(file))
        assert "before --since" in report(str(file), "--since", "now")

        file.write_text(f"tick,{due}\nforgotten,{due}")
        forgotten, tick = json.loads(report(str(file), "--json").removeprefix("1 "))["jobs"]
        assert "no such job" in forgotten["obstacles"][0] and tick["rows"][0]["tenure"] == "reached an agent"
        assert "forgotten" not in report(str(file), "--job", "tick")

        monkeypatch.setattr(job_specs, "FLAG_AGE_MAX_MS", 0)
        client.apply_job("other", canary={"percent": 10, "label": "track", "value": "new"}, **JOB)
        wait_until(lambda: "warning: default/other: it has been in canary mode" in report(), 60)
        assert "warning: default/tick: it has been in shadow mode" in report()

        client.apply_job("tick", schedule="every 1s", **JOB)
        file.write_text(f"tick,{due}\ntick,{last('succeeded')}")
        assert "1 due time ran TWICE" in report(str(file))


@pytest.mark.process
@pytest.mark.parametrize(
    ("package", "program", "advice"),
    [
        ("redis", "import tenure.redis", "pip install redis"),
        ("temporalio", "from tenure import temporal", "pip install temporalio"),
        ("redis", "run(['migrate', 'watch', '--redis', 'unix:///nowhere'])", f"{sys.executable} install redis"),
        ("psycopg", "run(['postgres', 'install', 'host=/nowhere'])", f"{sys.executable} install 'psycopg[binary]'"),
    ],
)
def test_missing_optional_package_error_names_install_command(package, program, advice):
    program = f"import sys; sys.modules[{package!r}] = None; from sidecar.cli.app import run; {program}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=120)
    assert advice in done.stderr
