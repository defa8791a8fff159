"""Behaviour that all commands share: global options, help, wording, errors and completion."""

from __future__ import annotations

import json
import math
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.cli import OPTIONS_WITH_VALUE, find_command_name
from sidecar.cli.app import app, run
from sidecar.cli.terminal import completion_scripts, output
from sidecar.cli.terminal.commands import Group
from sidecar.cli.terminal.failures import explain
from sidecar.cli.terminal.options import OutputFormat, duration
from sidecar.cli.terminal.target import Target
from sidecar.text import display

Out = pytest.CaptureFixture[str]


def commands(group: Group, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    for name in group.sources:
        command = group.get_command(click.Context(group), name)
        assert command is not None
        yield (*path, name), command
        if isinstance(command, Group):
            yield from commands(command, (*path, name))


ALL = dict(commands(app))


@pytest.mark.gate
@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_every_command_has_help(path: tuple[str, ...], capsys: Out) -> None:
    assert run([*path, "--help"]) == 0
    direct = capsys.readouterr().out
    assert direct.lower().startswith("usage: tenure " + path[0])
    assert run(["help", *path]) == 0
    assert capsys.readouterr().out == direct


def test_help_fits_one_screen_and_leads_to_all_commands(capsys: Out) -> None:
    assert run(["--help"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) < 24 and max(map(len, lines)) <= 80 and "tenure help --all" in lines[-1]
    everyday = {name for line in lines if line.startswith("  ") for name in line.split("  ")[1].split(", ")}
    assert [line for line in lines if line.endswith(":")] == ["Run:", "Inspect:", "Act:", "Maintain:"]
    assert len(everyday) == 16 and {"lock", "lease", "config", "backup"} < everyday < set(app.sources)
    assert run(["help", "--all"]) == 0
    listed = {line.split()[0] for line in capsys.readouterr().out.splitlines() if line.startswith("  ")}
    assert set(app.sources) <= listed


def test_synonyms_suggest_existing_commands() -> None:
    for path, group in (((), app), (("job",), ALL["job",])):
        suggested = {(*path, *each.split()) for names in group._synonyms.values() for each in names}
        assert suggested and suggested <= set(ALL) and set(group._synonyms).isdisjoint(group.sources)


def test_dev_group_help_describes_its_own_options(capsys: Out) -> None:
    assert run(["dev", "--help"]) == 0
    assert "--no-agents only the sidecars start" in " ".join(capsys.readouterr().out.split())


def test_options_before_command_apply_to_command(capsys: Out, tmp_path: Path) -> None:
    """Each names the socket that is asked, and so in the error."""
    missing = f"unix:{tmp_path}/s"
    for arguments in (["--address", missing, "status"], ["status", "--address", missing]):
        assert run(arguments) == 4
        assert missing in capsys.readouterr().err
    assert run(["--json", "--address", missing, "job", "ls"]) == 4
    assert json.loads(capsys.readouterr().err)["error"]["exit_status"] == 4
    assert run(["--tenant", "acme", "certs", "--cluster", "c", "n1"]) == 2
    assert "'tenure certs' has no --tenant" in capsys.readouterr().err


def test_command_name_is_found_after_options() -> None:
    assert find_command_name(["--tenant", "lock", "--json", "job", "ls"]) == "job"
    assert find_command_name(["-ojson", "--address=x", "lock", "x"]) == "lock"
    assert find_command_name(["--help"]) == ""
    flags = {"--stale", "--json", "--version", "--help", "-h", "--install-completion"}
    with click.Context(app) as context:
        assert {name for each in app.get_params(context) for name in each.opts} == {*OPTIONS_WITH_VALUE, *flags}


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["jbo"], "'tenure' has no command 'jbo'; did you mean job?"),
        (["apply"], "'tenure' has no command 'apply'; did you mean job apply?"),
        (["job", "run"], "did you mean trigger?"),
        (["job", "list"], "did you mean ls?"),
        (["job", "pause"], "did you mean tenure pause?"),
        (["job", "rigger"], "did you mean trigger?"),
        (["settle"], "did you mean job held or job resolve or dedup resolve?"),
        (["job", "show"], "missing argument 'JOB'"),
        (["job", "delete", "x"], "missing option '--reason'"),
        (["job", "delete"], "missing argument 'JOB', option '--reason'"),
        (["job", "ls", "--limit", "-1"], "'--limit': -1 is not allowed: 0 or more"),
        (["job", "ls", "-o", "markdown"], "only 'tenure job apply' prints Markdown"),
    ],
)
def test_usage_error_is_printed_as_text_and_json(arguments: list[str], said: str, capsys: Out) -> None:
    assert run(arguments) == 2
    text = capsys.readouterr().err
    assert said in text and "definite" not in text
    if "-o" not in arguments:
        assert run([*arguments, "--json"]) == 2
        error = json.loads(capsys.readouterr().err)["error"]
        assert said in error["message"] and error["exit_status"] == 2


@pytest.mark.parametrize(
    ("text", "seconds"), [("600", 600), ("10m", 600), ("0.5", 0.5), ("1h30m", 5_400), ("forever", math.inf)]
)
def test_duration_option_parses_units(text: str, seconds: float) -> None:
    parse = duration("--wait", forever=True).parser
    assert parse is not None and parse(text) == seconds


@pytest.mark.parametrize("text", ["-1", "nan", "inf", "forever", "soon", "", "2h"])
def test_invalid_duration_is_rejected(text: str) -> None:
    parse = duration("--ttl", most=3_600).parser
    assert parse is not None
    with pytest.raises(ValueError, match="not"):
        parse(text)


# ---- tables


class Terminal:
    """Standard output that is a terminal."""

    def __init__(self, capsys: Out, monkeypatch: pytest.MonkeyPatch) -> None:
        self._capsys = capsys
        self._patch = monkeypatch
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)

    def shows(self, columns: int, *, wide: bool = False) -> list[str]:
        self._patch.setenv("COLUMNS", str(columns))
        rows = [("'a job with a long name'", "succeeded", "team-a"), ("b", "-", "team-b")]
        output.print_table(("job", "outcome", "owner"), rows, extra=("owner", "outcome"), wide=wide)
        return [line.strip("\x1b[0m1") for line in self._capsys.readouterr().out.splitlines()]


def test_names_are_never_truncated_in_tables(capsys: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal(capsys, monkeypatch)
    assert "team-a" in terminal.shows(80)[1]
    assert terminal.shows(40)[1] == "'a job with a long name'  succeeded"
    for columns in (10, 30):
        assert terminal.shows(columns)[1] == "'a job with a long name'"
    assert "team-a" in terminal.shows(10, wide=True)[1]


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        (40, ["when                  what", "2026-03-29 07:00:00Z  ApplyJobs", f"{'':22}acme/nightly-bill"]),
        (30, ["when  2026-03-29 07:00:00Z", "what  ApplyJobs", "      acme/nightly-bill", ""]),
    ],
)
def test_a_table_that_is_too_wide_breaks_only_between_words(capsys, monkeypatch, columns, expected):
    Terminal(capsys, monkeypatch)
    monkeypatch.setenv("COLUMNS", str(columns))
    output.print_table(("when", "what"), [("2026-03-29 07:00:00Z", "ApplyJobs acme/nightly-bill")])
    assert capsys.readouterr().out.replace("\x1b[1m", "").replace("\x1b[0m", "").splitlines() == expected


def test_lines_are_wrapped_on_a_terminal_but_not_in_a_pipe(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "30")
    text = "why       the run r9 of acme/nightly-bill failed"
    output.line(text)
    assert capsys.readouterr().out == f"{text}\n"
    Terminal(capsys, monkeypatch)
    output.line(text)
    assert capsys.readouterr().out == "why       the run r9 of\n          acme/nightly-bill\n          failed\n"


def test_empty_table_prints_a_message(capsys: Out) -> None:
    Target(output=OutputFormat.WIDE).print_table(("run",), [], empty="nothing runs now")
    assert capsys.readouterr().out == "nothing runs now\n"


@pytest.mark.gate
@given(name=st.text(st.characters(codec="utf-8", exclude_characters="\0\r"), min_size=1, max_size=20))
def test_names_are_shell_quoted(name: str) -> None:
    import shlex

    assert shlex.split(display.quote(name)) == [name]


# ---- completion


def test_completion_offers_commands_and_options(capsys: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    def asked(line: str) -> list[str]:
        monkeypatch.setenv(completion_scripts.SHELL_ENV, "complete_bash")
        monkeypatch.setenv(completion_scripts.LINE_ENV, line)
        assert run([]) == 0
        return capsys.readouterr().out.split()

    assert asked("tenure ki") == ["kill"]
    assert {"ls", "show", "apply"} <= set(asked("tenure --tenant a job "))
    assert asked("tenure job ls --lim") == ["--limit"]
    assert asked("tenure job ls -o y") == ["yaml"]


def test_completion_without_a_command_line_prints_nothing(capsys: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(completion_scripts.SHELL_ENV, "complete_bash")
    monkeypatch.delenv(completion_scripts.LINE_ENV, raising=False)
    assert run([]) == 1
    assert capsys.readouterr() == ("", "")


def test_bash_completion_quotes_names() -> None:
    assert completion_scripts.format_for_bash("my job", "my", opened=False) == "'my job'"
    assert completion_scripts.format_for_bash("my job", "my j", opened=True) == "my job"
    assert (
        completion_scripts.format_for_bash("a:b:c", "a:b", opened=False) == "b:c"
    )  # bash keeps what stands before the colon


# ---- the end


CLEAN = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
HANGING = """
import runpy, sys, time
class Hanging:
    def find_spec(self, name, path, target=None):
        if name == {module!r}:
            print("importing", flush=True)
            while True:  # A signal that arrives just before a sleep is handled only after it.
                time.sleep(0.1)
sys.meta_path.insert(0, Hanging())
sys.argv = ["tenure", "job", "ls", "--address", "unix:/nonexistent/s"]
runpy.run_module("sidecar", run_name="__main__")
"""


@pytest.mark.process
@pytest.mark.parametrize("module", ["signal", "click", "asyncio", "sidecar.cli.jobs.commands", "tenure._base.errors"])
def test_ctrl_c_during_startup_prints_nothing(module: str) -> None:
    command = [sys.executable, "-c", HANGING.format(module=module)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=CLEAN) as process:
        assert process.stdout is not None and process.stderr is not None
        try:
            assert process.stdout.readline() == "importing\n", process.stderr.read()
            process.send_signal(signal.SIGINT)
            assert (process.wait(30) in (130, -signal.SIGINT), process.stderr.read()) == (True, "")
        finally:
            process.kill()


@pytest.mark.process
def test_closed_stdout_pipe_exits_quietly() -> None:
    read, write = os.pipe()
    os.close(read)
    command = [sys.executable, "-m", "sidecar", "--help"]
    done = subprocess.run(command, stdout=write, stderr=subprocess.PIPE, text=True, check=False)
    os.close(write)
    assert (done.returncode, done.stderr) == (141, "")


OLD_LOCALE = """
import sys
from sidecar.cli import main
sys.argv = ["tenure", "version"]
try:
    main()
except SystemExit:
    from sidecar.cli.terminal import output
    output.print_json("\\u00e4")
    output.line("\\u00e4\\u20ac")
"""


@pytest.mark.process
def test_latin_1_locale_escapes_unencodable_characters() -> None:
    latin = CLEAN | {"PYTHONIOENCODING": "latin-1"}
    done = subprocess.run([sys.executable, "-c", OLD_LOCALE], capture_output=True, env=latin, check=True)
    assert done.stdout.endswith(b'"\\u00e4"\n\xe4\\u20ac\n')


def test_non_utf8_argument_is_rejected() -> None:
    with pytest.raises(UnicodeEncodeError) as raised:
        "\udce4".encode()
    failure = explain(raised.value)
    assert failure is not None and (failure.status, failure.message) == (2, "'\\udce4' is not UTF-8")


def test_dry_run_without_its_argument_does_not_ask_for_a_reason(capsys: Out) -> None:
    assert run(["job", "delete", "--dry-run"]) == 2
    said = capsys.readouterr().err
    assert "missing argument 'JOB'" in said
    assert "option '--reason'" not in said
