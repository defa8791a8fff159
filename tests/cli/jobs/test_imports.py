"""Crontabs and CronJobs as jobs: what is carried over, what is reported, and that 'apply' takes the rest."""

from __future__ import annotations

import json
from contextlib import redirect_stdout
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tenure.v1 import job_pb2

from sidecar.cli.app import run
from sidecar.files.errors import FileError
from sidecar.files.job_files import Reader
from sidecar.migrate import cronjob as import_cronjob
from sidecar.migrate import crontab as import_crontab
from sidecar.migrate.imported import Imported, Report, file_of, number_duplicates, valid_name, validate_jobs
from sidecar.services.diagnoses import option_warnings
from sidecar.services.translate.job_specs import spec_of

OWN = ("acme", "ops", "https://example.org/r")


def crontab(text: str, zone: str = "UTC", *, user_field: bool | None = False) -> tuple[list[Imported], list[str]]:
    report = Report()
    found = import_crontab.read(text, "tab", *OWN, zone, report, user_field=user_field)
    kept = validate_jobs(number_duplicates(found), report)
    reader = Reader("again", "acme")
    again = reader.read(file_of(kept).encode()) if kept else []
    assert reader.problems == []
    assert [each.definition for each in again] == [each.definition for each in kept]
    return kept, report.lines


def cronjobs(text: str) -> tuple[list[Imported], list[str]]:
    report = Report()
    found = import_cronjob.read(text.encode(), "k8s", *OWN, "UTC", report)
    return validate_jobs(number_duplicates(found), report), report.lines


def test_crontab_line_keeps_its_cron_meaning() -> None:
    (job,), lines = crontab("30 4 * * mon-fri\t/usr/local/bin/backup.sh --all\n")
    spec = job.definition.spec
    assert (job.definition.tenant, job.definition.name) == ("acme", "backup")
    assert (spec.schedule.cron, spec.schedule.zone) == ("30 4 * * mon-fri", "UTC")
    assert spec.payload == b'{"command":"/usr/local/bin/backup.sh --all"}'
    assert spec.misfire_policy == job_pb2.MISFIRE_POLICY_SKIP
    assert spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE
    assert lines == []
    script = "cd || exit; exec </dev/null; /usr/local/bin/backup.sh --all"
    worker = f"tenure worker --job acme/backup --keep-background -- env SHELL=/bin/sh /bin/sh -c '{script}'"
    assert worker in file_of([job])


def test_crontab_variables_apply_to_later_lines() -> None:
    text = 'CRON_TZ=Europe/Berlin\nMAILTO=me@example.org\nRANDOM_DELAY = 90\nPATH="/bin:/opt"\n@daily x\n'
    text += "CRON_TZ=Asia/Tokyo\n@hourly y"
    (first, second), lines = crontab(text, zone="")
    assert [each.definition.spec.schedule.zone for each in (first, second)] == ["Europe/Berlin", "Asia/Tokyo"]
    assert first.definition.spec.jitter_ms == 5_400_000
    assert b'"env":{"PATH":"/bin:/opt"}' in first.definition.spec.payload
    assert " PATH=/bin:/opt " in first.command
    for said in ("RANDOM_DELAY=90: jitter", "NOT carried over: MAILTO=me@example.org"):
        assert any(said in line for line in lines), lines


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("@reboot /bin/x", "tab:1: NOT carried over: @reboot has no due time"),
        ("0 25 * * * x", "tab:1: NOT carried over: x: schedule.cron hour is '25'"),
        ("0 0 30 2 * x", "never fires"),
        ("0~30 * * * * x", "random times"),
        ("not a line", "not understood: 'not a line'"),
        ("* * * * *", "not understood"),
        ("RANDOM_DELAY=soon", "which is not a number of minutes"),
        ("* * * * * %input", "has no command"),
        ("CRON_TZ=Mars/Olympus\n@daily x", "schedule.zone is 'Mars/Olympus'"),
    ],
)
def test_unsupported_crontab_line_is_reported(line: str, said: str) -> None:
    found, lines = crontab(line)
    assert found == []
    assert any(said in each for each in lines), lines


def test_crontab_stdin_user_and_percent_signs_are_imported() -> None:
    (job,), lines = crontab("-5 4 * * * root  mail -s 100\\% you%hello%there", user_field=True)
    assert job.definition.spec.payload == b'{"command":"mail -s 100% you","stdin":"hello\\nthere\\n"}'
    assert job.definition.spec.labels["cron-user"] == "root"
    assert len(lines) == 1


BLANKS = st.text(alphabet=" \t", min_size=1, max_size=3)
COMMANDS = st.lists(st.text(alphabet="ab/-|&.\"'$\\(\xa0\x0b\u2028", min_size=1, max_size=6), min_size=1, max_size=4)


@pytest.mark.gate
@given(data=st.data(), gaps=st.lists(BLANKS, min_size=7, max_size=7), words=COMMANDS, user_field=st.booleans())
def test_any_whitespace_separates_crontab_fields(
    data: st.DataObject, gaps: list[str], words: list[str], *, user_field: bool
) -> None:
    command = " ".join(words)
    when = data.draw(st.sampled_from([("25", "6", "*", "*", "mon-fri"), ("@daily",)]))
    fields = [*when, *(["root"] if user_field else [])]
    line = gaps.pop() + "".join(field + gaps.pop() for field in fields) + command
    (job,), _ = crontab(line + "\n", user_field=user_field)
    assert job.definition.spec.schedule.cron == " ".join(when)
    assert json.loads(job.definition.spec.payload) == {"command": command}
    assert job.definition.spec.labels.get("cron-user") == ("root" if user_field else None)


def test_unexpected_or_missing_user_field_is_rejected() -> None:
    root = "25 6\t* * *\troot\ttest -x /usr/sbin/anacron || run-parts /etc/cron.daily\n"
    for text in (root, root + "@daily /srv/x\n"):
        with pytest.raises(FileError, match="tab:1: is 'root' the user that 'test -x") as caught:
            crontab(text, user_field=None)
        assert "--user-field" in caught.value.todo
    assert crontab(root, user_field=True)[0][0].definition.spec.labels["cron-user"] == "root"
    found, lines = crontab("@daily /srv/x --all\n", user_field=True)
    assert found == []
    assert any("'/srv/x' is not a user name, which --user-field expects" in line for line in lines)
    (_,), lines = crontab("@daily nobody-here x\n", user_field=True)
    assert any("nobody-here, which this machine does not know" in line for line in lines)


@pytest.mark.parametrize(
    "text", ["@daily x", "TZ=America/Chicago\n0 9 * * * x", "@daily x\nCRON_TZ=UTC\n@daily y", "CRON_TZ=\n@daily x"]
)
def test_line_without_zone_needs_the_option(text: str) -> None:
    with pytest.raises(FileError, match="has no time zone") as caught:
        crontab(text, zone="")
    assert "--zone" in caught.value.todo


def test_cronjob_without_zone_needs_the_option() -> None:
    with pytest.raises(FileError, match="k8s: a: the schedule has no time zone"):
        import_cronjob.read(minimal("a", "").encode(), "k8s", *OWN, "", Report())


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("cd /srv/app && ./bin/sync.sh", "sync"), ("python3 /opt/report.py", "report"),
        ("flock -n -w 5 /l/x.lock /srv/hourly", "hourly"), ("timeout -k 5 90s sudo -u app /srv/nightly", "nightly"),
        ("python3 -u /srv/poll.py", "poll"), ("cd && ./tidy", "tidy"), ("sleep 5; x", "x"),
        ('sh -c "cd /x; ./deploy now"', "deploy"), ("A=b nice -n 10 /x/tidy", "tidy"), ("[ -x /x ] && /bin/[", "x"),
        ("'unbalanced", "unbalanced"), ("((", "job"), ("/opt/ä", "job"),
    ],
)  # fmt: skip
def test_job_name_is_derived_from_command(command: str, name: str) -> None:
    assert valid_name(import_crontab.derive_name(command)) == name


def test_duplicate_job_names_get_numeric_suffix() -> None:
    found, _ = crontab("@daily a.sh\n@hourly a.sh\n@weekly /x/a\n")
    assert [each.definition.name for each in found] == ["a", "a-2", "a-3"]
    assert "--job acme/a-3 --" in file_of(found)


FULL = """
apiVersion: batch/v1
kind: CronJob
metadata: {name: report, namespace: prod, labels: {app: r}, annotations: {note: x}}
spec:
  schedule: "0 7 * * 1-5"
  timeZone: Europe/Berlin
  concurrencyPolicy: Replace
  suspend: false
  startingDeadlineSeconds: 200
  successfulJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 600
      parallelism: 2
      template:
        spec:
          restartPolicy: Never
          serviceAccountName: reporter
          containers:
            - name: main
              image: reports:1.2
              command: [python, -m, report]
              args: ["--day", yesterday]
              resources: {limits: {cpu: 1}}
              env:
                - {name: LEVEL, value: info}
                - {name: TOKEN, valueFrom: {secretKeyRef: {name: s, key: k}}}
            - {name: side, image: proxy}
"""


def test_cronjob_fields_are_imported() -> None:
    (job,), lines = cronjobs(FULL)
    spec = job.definition.spec
    assert (spec.schedule.cron, spec.schedule.zone) == ("0 7 * * 1-5", "Europe/Berlin")
    assert spec.overlap_policy == job_pb2.OVERLAP_POLICY_CANCEL_RUNNING
    assert spec.starting_deadline_ms == spec.catch_up_window_ms == 200_000
    assert (spec.retry.attempts_max, spec.timeout_ms, spec.interrupt_grace_ms) == (3, 600_000, 30_000)
    assert dict(spec.labels) == {"app": "r", "namespace": "prod"}
    assert spec.payload == (
        b'{"image":"reports:1.2","command":["python","-m","report"],"args":["--day","yesterday"],"env":{"LEVEL":"info"}}'
    )
    assert "k8s: prod/report: the worker must have the pod's serviceAccountName, resources" in lines
    for said in ("spec.parallelism", "for all attempts together", "container side"):
        assert any("NOT carried over" in line and said in line for line in lines), (said, lines)


def minimal(name: str, spec: str) -> str:
    template = "jobTemplate: {spec: {template: {spec: {containers: [{image: i}]}}}}"
    return f"{{kind: CronJob, metadata: {{name: {name}}}, spec: {{schedule: 0 1 * * *, {template}, {spec}}}}}"


def test_lists_and_documents_are_read_and_other_kinds_reported() -> None:
    text = f"kind: List\nitems: [{minimal('a', '')}, {{kind: Service}}]\n---\n{minimal('a', '')}\n---\n- 1\n"
    text += f"---\nkind: CronJobList\nitems: [{minimal('b', '').replace('kind: CronJob, ', '')}]\n"
    found, lines = cronjobs(text)
    assert [each.definition.name for each in found] == ["a", "a-2", "b"]
    assert any("a Service: only CronJob" in line for line in lines)
    assert any("not a Kubernetes object" in line for line in lines)


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        ("concurrencyPolicy: Allow", "concurrencyPolicy Allow: up to 10"),
        ("concurrencyPolicy: Other", "concurrencyPolicy 'Other' is not known"),
        ("startingDeadlineSeconds: 99999999", "the nearest value is used"),
        ("startingDeadlineSeconds: soon", "'soon' is not a whole number"),
    ],
)
def test_unusual_cronjob_settings_are_reported(spec: str, said: str) -> None:
    found, lines = cronjobs(minimal("a", spec))
    assert len(found) == 1
    assert any(said in line for line in lines), lines


def test_inline_zone_and_interval_in_schedule_are_imported() -> None:
    (job,), _ = cronjobs(minimal("a", "x: 1").replace("0 1 * * *", "'CRON_TZ=Asia/Tokyo 0 1 ? * *'"))
    assert (job.definition.spec.schedule.cron, job.definition.spec.schedule.zone) == ("0 1 * * *", "Asia/Tokyo")
    (job,), _ = cronjobs(minimal("a", "x: 1").replace("0 1 * * *", "'@every 1h30m'"))
    assert job.definition.spec.schedule.interval.every_ms == 5_400_000


def test_import_with_omissions_writes_jobs_and_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tab = tmp_path / "tab"
    tab.write_text("@daily backup\n@reboot x\n")
    given_ = ["job", "import", "crontab", str(tab), "--zone", "UTC", "--owner", "o", "--runbook-url", OWN[2]]
    assert run(given_) == 1
    said = capsys.readouterr()
    assert said.out.startswith("jobs:\n")
    assert "NOT carried over: @reboot" in said.err
    assert "wrote 1 job, but did not carry over 1 thing" in said.err
    out = tmp_path / "jobs.yaml"
    assert run([*given_, "--out", str(out)]) == 1
    assert capsys.readouterr().out == ""
    assert out.read_text().startswith("jobs:\n")
    assert run([*given_, "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["not_carried_over"] == 1
    tab.write_text("@reboot x\n")
    assert run(given_) == 1
    tab.write_text("@daily backup\n")
    assert run(given_) == 0


@given(text=st.text(alphabet="*/0159 -,@~%\\=\"'\tabSHMAILTO#\n\x01ä:&;(", max_size=80))
def test_arbitrary_crontab_does_not_crash_importer(text: str) -> None:
    crontab(text)


def test_import_replaces_only_an_earlier_import(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = {"tab": b"@daily backup\n", "ca.key": b"-----BEGIN", "backup": b"TENUSNAP\xff\njobs:\n"}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "link").symlink_to("ca.key")
    command = [
        "job",
        "import",
        "crontab",
        str(tmp_path / "tab"),
        "--zone=UTC",
        "--owner",
        "o",
        "--runbook-url",
        "https://example.org/",
    ]
    for name in (*files, "link"):
        assert run([*command, "--out", str(tmp_path / name)]) == 1
        assert "not an earlier import" in capsys.readouterr().err
    assert {name: (tmp_path / name).read_bytes() for name in files} == files
    (tmp_path / "jobs").touch()
    for prefix in ("first", "second"):
        assert run([*command, "--out", str(tmp_path / "jobs"), "--prefix", prefix]) == 0
        assert prefix in (tmp_path / "jobs").read_text()


def test_job_file_is_utf8_in_any_locale(tmp_path: Path) -> None:
    tab = tmp_path / "tab"
    tab.write_bytes("CRON_TZ=UTC\n@daily /srv/café\n".encode())
    with (tmp_path / "jobs").open("w", encoding="ascii", errors="backslashreplace") as out, redirect_stdout(out):
        assert run(["job", "import", "crontab", str(tab), "--owner", "o", "--runbook-url", OWN[2]]) == 0
    assert "; /srv/café'".encode() in (tmp_path / "jobs").read_bytes()


def test_single_attempt_keeps_its_released_backoff() -> None:
    """Otherwise a second import would no longer apply."""
    (job,), _ = cronjobs(FULL.replace("backoffLimit: 2", "backoffLimit: 0"))
    spec = spec_of(job.definition.spec, "spec")
    assert (spec.retry.initial_ms, spec.retry.max_ms) == (10_000, 360_000)
    assert not [each for each in option_warnings.warnings(spec) if each.startswith("retry")]
