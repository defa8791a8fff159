"""The worker command in an imported file gives its program exactly the original text."""

import json
import re
import subprocess

import pytest

from sidecar.files.job_files import Reader
from sidecar.migrate import cronjob, crontab
from sidecar.migrate.imported import Report, file_of, validate_jobs

pytestmark = pytest.mark.process

OWN = ("f", "default", "ops", "https://example.org", "UTC")
TEXTS = [
    "one\n",
    "\n\na\n\n",
    'it\'s "$HOME" `id` $(id -u) !! %s *\n',
    "\\n\\c\\0101\\\n",
    "\t\r\x1b7\x01\x85\xa0\u2028é日😀",
]


def import_container(report, **container):
    spec = {"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": {"containers": [container]}}}}}
    found = cronjob.read(json.dumps({"kind": "CronJob", "spec": spec}).encode(), *OWN, report)
    return file_of(validate_jobs(found, report))


@pytest.fixture(params=["sh", "bash", "bash --norc -i"])
def paste(request, tmp_path):
    def paste(file, **variables):
        reader = Reader("f", "default")
        assert len(reader.read(file.encode())) == 1 and not reader.problems
        assert "payload_base64" not in file
        (command,) = re.findall("# its worker: tenure worker .*? -- (.*)", file)
        assert command.isprintable()
        done = subprocess.run(
            request.param.split(),
            input=f"{command}\n".encode(),
            capture_output=True,
            check=False,
            timeout=30,
            env={"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), "LANG": "C.UTF-8", **variables},
            start_new_session=True,
        )
        return done.returncode, done.stdout.decode()

    return paste


def test_script_of_several_lines_runs(paste):
    script = "# it's a comment\nfor n in 1 2; do\n\techo $n \\\n x\ndone\ncat <<'END'\n$n\nEND\nexit 7\n"
    assert paste(import_container(Report(), command=["sh", "-c"], args=[script])) == (7, "1 x\n2 x\n$n\n")


@pytest.mark.parametrize("text", TEXTS)
def test_arguments_and_variables_stay_text(paste, text):
    command = ["sh", "-c", 'printf %s "$0$1$V"', text, "$(V)"]
    assert paste(import_container(Report(), command=command, env=[{"name": "V", "value": text}])) == (0, text * 3)


SECRET = {"valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}
OPTIONAL = {"valueFrom": {"secretKeyRef": {"name": "s", "key": "k", "optional": True}}}
ENV_FROM = [{"secretRef": {"name": "app"}}]


@pytest.mark.parametrize("text", ["", *TEXTS])
def test_workers_variable_stays_text(paste, text):
    report = Report()
    command = ["sh", "-c", 'printf %s "$0$V"', "<$(W)>"]
    file = import_container(report, command=command, env=[{"name": "V", "value": "$(W)"}])
    assert paste(file, W=text) == (0, f"<{text}>{text}")
    assert sum("$(W)" in line for line in report.lines) == 1


@pytest.mark.parametrize(
    ("container", "argument", "expected"),
    [
        ({}, "$(NONE) $(HOME) $(PWD) $(IFS) $() $(a.b) $(W", "$(NONE) $(HOME) $(PWD) $(IFS) $() $(a.b) $(W"),
        ({}, "$$(W) $$$(W) $W $(echo $(W) $$) $(echo $$)", "$(W) $w $W $(echo $(W) $) $(echo $$)"),
        ({"env": [{"name": "A", "value": None}, {"name": "1 b", "value": "c"}]}, "<$(A)$(1 b)>", "<c>"),
        ({"env": [{"name": "A", "value": "$(W)"}, {"name": "W", "value": "2"}]}, "$(A) $(W)", "$(W) 2"),
        ({"env": [{"name": "A", "value": "$(W)"}, {"name": "W", **SECRET}], "envFrom": ENV_FROM}, "$(A)", "$(W)"),
        ({"env": [{"name": "W", "value": "$(W)+"}], "envFrom": ENV_FROM}, "$(W)", "w+"),
        ({"env": [{"name": "W", "value": "1"}, {"name": "W", **SECRET}]}, "$(W)", "w"),
        ({"env": [{"name": "A", **OPTIONAL}]}, "$(A)", "$(A)"),
    ],
)
def test_references_follow_the_rules_of_kubernetes(paste, container, argument, expected):
    file = import_container(Report(), command=["printf", "%s", argument], **container)
    assert paste(file, W="w") == (0, expected)


def test_nothing_runs_without_a_required_secret(paste):
    file = import_container(Report(), command=["echo", "ran"], env=[{"name": "TOKEN", **SECRET}])
    status, output = paste(file)
    assert status and not output
    assert paste(file, TOKEN="") == (0, "ran\n")


def test_crontab_keeps_control_characters(paste):
    found = crontab.read("V=\x1b[1m\n@daily printenv\tV", *OWN, Report(), user_field=False)
    assert paste(file_of(validate_jobs(found, Report()))) == (0, "\x1b[1m\n")


def test_command_with_nul_is_reported():
    report = Report()
    assert "its worker" not in import_container(report, command=["echo", "a\0b"])
    assert any("NOT carried over: its worker command" in line for line in report.lines)
