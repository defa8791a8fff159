"""The behaviour of an imported crontab line: its command, shell, directory and input."""

from __future__ import annotations

import os
import pwd
import shlex
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.files.errors import FileError
from sidecar.migrate import accounts, crontab
from sidecar.migrate.imported import Imported, Report, assign_names, file_of, validate_jobs
from sidecar.text import decoding

# A machine that knows none of the users and programs that a file names.
ELSEWHERE = {"PATH": "/nowhere"}


def imported(text: str, *, user_field: bool | None = None, prefix: str = "") -> tuple[list[Imported], list[str]]:
    report = Report()
    found = crontab.read(text, "tab", "acme", "o", "https://example.org/r", "UTC", report, user_field=user_field)
    return validate_jobs(assign_names(found, prefix, report), report), report.lines


def run(job: Imported, home: Path, payload: str = '{"secret": 1}') -> subprocess.CompletedProcess[str]:
    """The printed command, started as 'tenure worker' does: elsewhere, with the payload as its input."""
    return subprocess.run(
        shlex.split(job.command), input=payload, capture_output=True, text=True, check=False, cwd="/", timeout=30,
        env={"PATH": os.environ["PATH"], "HOME": str(home)},
    )  # fmt: skip


@pytest.mark.process
def test_command_runs_in_home_with_empty_stdin(tmp_path: Path) -> None:
    (tmp_path / "here").write_text("at home\n")
    (job,), _ = imported("0 5 * * * cat; cat here; exit 7 # a remark\n")
    done = run(job, tmp_path)
    assert (done.stdout, done.returncode) == ("at home\n", 7)


@pytest.mark.process
def test_home_variable_sets_working_directory(tmp_path: Path) -> None:
    (job,), _ = imported(f"HOME={tmp_path}\n0 5 * * * pwd\n")
    assert run(job, Path("/")).stdout == f"{tmp_path}\n"


@pytest.mark.process
@pytest.mark.parametrize("shell", ["/bin/bash", "'/bin/bash'"])
def test_shell_variable_selects_the_shell(shell: str, tmp_path: Path) -> None:
    (job,), _ = imported(f"SHELL={shell}\n0 5 * * * [[ -d . ]] && cat < <(echo by bash)\n")
    assert job.command.startswith("env SHELL=/bin/bash /bin/bash -c ")
    assert run(job, tmp_path).stdout == "by bash\n"


@pytest.mark.process
def test_non_posix_shell_gets_empty_stdin(tmp_path: Path) -> None:
    shell = tmp_path / "fish"
    shell.write_text('#!/bin/sh\necho "$1 $2"; cat\n')
    shell.chmod(0o755)
    (job,), _ = imported(f"SHELL={shell}\n0 5 * * * it's $x\n")
    assert run(job, tmp_path).stdout == "-c it's $x\n"


@pytest.mark.process
@given(
    lines=st.lists(
        st.text(alphabet="ab '\"$\\`*é-", max_size=6).map(lambda text: text.rstrip("\\")), min_size=1, max_size=3
    )
)
def test_the_text_behind_a_percent_sign_is_the_input(lines: list[str]) -> None:
    (job,), _ = imported("0 5 * * * cat%" + "%".join(lines) + "x\n")
    assert run(job, Path("/")).stdout == "\n".join(lines) + "x\n"


@pytest.mark.parametrize(
    "line",
    [
        "*/10 * * * * * /opt/poll", "0 */5 * * * ? /opt/poll", "0 30 9 * * mon-fri /opt/poll", "0 0 12 1 1 ? 2026 /x",
        "* * * * * * * /opt/poll", "0 0 9 * * MON /opt/poll", "0 0 0 * * 1,3 /opt/poll", "0 0 0 * * 5L /opt/poll",
        "0 0 0 * * 1#2 /opt/poll", "0 0 0 * * */2 root /opt/poll",
    ],
)  # fmt: skip
def test_seconds_and_year_fields_are_rejected(line: str) -> None:
    for user_field in (None, False, True):
        found, lines = imported(line, user_field=user_field)
        assert found == []
        assert any("time fields; cron has five" in each for each in lines), lines


def test_other_cron_dialects_are_reported() -> None:
    (job,) = imported("0 5 * * * -n /opt/backup\n@daily -qs /opt/x\n")[0][:1]
    assert job.definition.spec.payload == b'{"command":"/opt/backup"}'
    for line in ("1 5 cron.daily nice run-parts /etc/cron.daily", "@monthly 45 cron.monthly run-parts /etc/x"):
        found, lines = imported(line)
        assert found == []
        assert any("a line of an anacrontab" in each for each in lines), lines
    found, lines = imported("0 9 * * *\u00a0/opt/x\n0 9 * * 1–5 /opt/x")
    assert found == []
    assert "it has U+00A0, no-break space; type a space" in lines[0]
    assert "it has – (U+2013), en dash; type -" in lines[1]


@pytest.mark.parametrize(
    "line",
    [
        "0 3 * * * root /opt/backup.sh", "0 3 * * * deploy /opt/pull.sh", "0 3 * * * deploy cd /srv && make",
        "0 3 * * * www-data php /srv/artisan schedule:run", "0 3 * * * app-user $HOME/x", "@daily ubuntu backup now",
        "0 3 * * * backup /usr/bin/backup", "* * * * * deploy ./run", "* * * * * postgres pg_dump x",
    ],
)  # fmt: skip
def test_ambiguous_user_column_requires_flag(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    user = line.split()[1 if line.startswith("@") else 5]
    monkeypatch.setattr(os, "environ", ELSEWHERE)
    accounts.is_program.cache_clear()
    with pytest.raises(FileError, match=f"is '{user}' the user that") as caught:
        imported("0 1 * * * /opt/first\n" + line)
    assert "--no-user-field" in caught.value.todo
    (job,), _ = imported(line, user_field=True)
    assert job.definition.spec.labels["cron-user"] == user
    (job,), _ = imported(line, user_field=False)
    assert "cron-user" not in job.definition.spec.labels
    accounts.is_program.cache_clear()


@pytest.mark.parametrize(
    "command",
    [
        "/opt/backup.sh /data", "backup.sh", "backup --all /data", "mail -s x root",
        "php8.2 /srv/artisan",
        "cd /srv && x", "python3.11 /srv/x.py", "A=b /srv/x", "[ -x /x ] && /x", "certbot renew", "git pull",
        "find /tmp -delete",
        "uv run x.py", "rsync /a /b", "test -x /x && /x", "~/bin/x /y", "$HOME/x /y", "curl https://example.org/root",
    ],
)  # fmt: skip
def test_command_is_not_mistaken_for_user(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", ELSEWHERE)
    accounts.is_program.cache_clear()
    (job,), _ = imported(f"0 3 * * * {command}")
    assert job.comments == [f"tab:1: 0 3 * * * {command}"]
    accounts.is_program.cache_clear()


def test_import_never_replaces_existing_job() -> None:
    found, lines = imported("@daily /a/backup\n@hourly /b/backup\n")
    assert [each.definition.name for each in found] == ["backup", "backup-2"]
    assert {each.definition.expected_revision for each in found} == {0}
    assert file_of(found).count("    expected_revision: 0\n") == 2
    assert any("backup-2: numbered" in line for line in lines)
    (job,), _ = imported("@daily /a/backup\n", prefix="host-a-")
    assert job.definition.name == "host-a-backup"
    found, _ = imported('@daily su app -c "/x/fetch --all"\n@daily su - app -c /x/rank\n')
    assert [each.definition.name for each in found] == ["fetch", "rank"]


SAVED = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]


@pytest.mark.gate
@given(
    encoding=st.sampled_from(SAVED), ends=st.sampled_from(["\n", "\r\n", "\r"]),
    name=st.text(alphabet="aé–漢😀 ", min_size=1, max_size=8),
)  # fmt: skip
def test_encoding_and_line_endings_do_not_change_result(encoding: str, ends: str, name: str) -> None:
    text = f"# {name}{ends}0 9 * * 1 /opt/{name}x{ends}"
    read = decoding.decode(text.encode(encoding))
    assert [each.definition for each in imported(read)[0]] == [
        each.definition for each in imported(text.replace(ends, "\n"))[0]
    ]


def test_non_utf8_crontab_is_rejected_with_line_number() -> None:
    with pytest.raises(decoding.EncodingError, match="not UTF-8; save it as UTF-8") as caught:
        decoding.decode("a\nb\nbäckup\n".encode("cp1252"))
    assert caught.value.line == 3


# The expected outputs were observed under Debian's cron 3.0pl1-162.
@pytest.mark.process
@pytest.mark.parametrize(
    ("settings", "command", "output"),
    [
        ("", "cat%a%b%", "a\nb\n"),
        ("", "cat%", ""),
        ("", r"cat%a\\b\%c\\%d\e  ", "a\\\\b%c\\%d\\e  \n"),
        ("", r"cat; echo x\\%y", "y\nx\\\n"),
        ("", "printenv SHELL", "/bin/sh\n"),
        ("A=$HOME/x:~/y\nC=v # c  \nD=''", "printenv A C D", "$HOME/x:~/y\nv # c\n\n"),
        ("HOME=/\nCRON_TZ=UTC\nMAILTO=''", "printenv HOME CRON_TZ MAILTO", "/\nUTC\n\n"),
        ("LOGNAME=zed\nUSER=zed", "env | grep =zed", "USER=zed\n"),
    ],
)
def test_command_sees_what_cron_gave_it(settings: str, command: str, output: str, tmp_path: Path) -> None:
    (job,), _ = imported(f"{settings}\n@daily {command}\nA=later\n")
    assert run(job, tmp_path).stdout == output


@pytest.mark.process
def test_nothing_runs_without_its_home(tmp_path: Path) -> None:
    (job,), _ = imported("@daily echo ran\n")
    done = run(job, tmp_path / "missing")
    assert done.returncode and not done.stdout


@pytest.mark.parametrize(
    ("line", "remarks"),
    [
        ("5/10 * * * * x", 1), ("0 0 L * * x", 1), ("0 0 * * 5#2 x", 1), ("0 0 * * 5L x", 1), (r"@daily x a\\b", 1),
        ("*/5 1-23/2 * jul mon-fri/2 x", 0), (r"@annually date +\%F", 0), ("PATH=/bin\n@daily x &", 0),
        ("A=1\nB=2\n@daily x\n@daily y", 1),
    ],
)  # fmt: skip
def test_only_a_difference_gets_a_remark(line: str, remarks: int) -> None:
    found, lines = imported(line)
    assert found
    assert len(lines) == remarks, lines


@pytest.mark.parametrize("line", ["5/10 * * * * x", r"@daily x a\\b"])
def test_line_with_two_meanings_counts_as_lost(line: str) -> None:
    _, (remark,) = imported(line)
    assert "NOT carried over" in remark


@pytest.mark.process
@pytest.mark.parametrize("settings", ["", "PATH=/nowhere", "SHELL=/bin/bash"])
def test_line_runs_only_as_its_user(settings: str, tmp_path: Path) -> None:
    me = pwd.getpwuid(os.geteuid()).pw_name
    (mine, other), _ = imported(f"{settings}\n@daily {me}:staff echo ran\n@daily other echo ran", user_field=True)
    assert run(mine, tmp_path).stdout == "ran\n"
    done = run(other, tmp_path)
    assert (done.returncode, done.stdout, done.stderr) == (78, "", "start this worker as other\n")


def test_mail_settings_without_a_recipient_lose_nothing() -> None:
    assert imported("MAILTO=\nMAILFROM=cron\nCONTENT_TYPE=text/plain\n@daily x")[1] == []


def test_credentials_are_not_among_the_workers_arguments() -> None:
    secrets = ["DB_PASSWORD=p'w 1", "DB_URL=postgres://app:hunter2@db/app"]
    (job,), (remark,) = imported("\n".join([*secrets, "LEVEL=info", "TENURE_TOKEN=t0k3n", "@daily x"]))
    (line,) = (each for each in file_of([job]).splitlines() if "its worker" in each)
    assert shlex.split(line.partition(": ")[2])[:5] == ["env", *secrets, "tenure", "worker"]
    assert "DB_" not in job.command and b"DB_" not in job.definition.spec.payload
    assert "set LEVEL, TENURE_TOKEN." in remark
