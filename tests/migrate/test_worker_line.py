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
    def paste(file):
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
            env={"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), "LANG": "C.UTF-8"},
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


def test_crontab_keeps_control_characters(paste):
    found = crontab.read("V=\x1b[1m\n@daily printenv\tV", *OWN, Report(), user_field=False)
    assert paste(file_of(validate_jobs(found, Report()))) == (0, "\x1b[1m\n")


def test_command_with_nul_is_reported():
    report = Report()
    assert "its worker" not in import_container(report, command=["echo", "a\0b"])
    assert any("NOT carried over: its worker command" in line for line in report.lines)
