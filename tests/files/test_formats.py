"""Job files in JSON and TOML mean the same as in YAML, and their errors name the format and the place."""

from __future__ import annotations

import json

import pytest

from sidecar.files import formats, job_files, json_nodes, toml_nodes, yaml_nodes
from sidecar.files.errors import FileError

JOB = {"name": "digest", "owner": "Ann 😀", "runbook_url": "https://example.org/r", "schedule": "0 9 * * *"}
PAYLOAD = {"k" * 2_000: ["a/b\x7f\u0085\u2028", 1e-07, 1e22, -0.5, None, True], "<<": {}}
TOML = """\
# [[jobs]] in a comment
[[jobs]]
name = "first"
owner = 'Ann'
runbook_url = "https://example.org/r"
description = '''two
[[jobs]]'''
expected_by = 06:00:00
timeout_ms = 6e4
payload_json = { day = 2026-03-29, sizes = [1_000, +1.5], on = true, text = "true" }
schedule.cron = "0 9 * * *"

[[jobs]]
name = "second"
owner = "Ann"
runbook_url = "https://example.org/r"
[jobs.schedule]
zone = "Europe/Berlin"
"once" = 2036-03-29 09:00:00
"""
YAML = """\
jobs:
- {name: first, owner: Ann, runbook_url: "https://example.org/r", description: "two\\n[[jobs]]", expected_by: "06:00",
   timeout: 1m, payload_json: {day: 2026-03-29, sizes: [1000, 1.5], "on": true, text: "true"}, schedule: "0 9 * * *"}
- {name: second, owner: Ann, runbook_url: "https://example.org/r",
   schedule: {zone: Europe/Berlin, once: "2036-03-29T08:00:00Z"}}
"""


@pytest.fixture
def load(tmp_path):
    def load_text(text, name="jobs", encoding="utf-8"):
        (tmp_path / name).write_text(text, encoding=encoding)
        return [job.definition for job in job_files.load([str(tmp_path / name)], "default").jobs]

    return load_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "style", [{}, {"indent": "\t"}, {"ensure_ascii": False}, {"separators": ("\r\n,", "\n:\t")}], ids=str
)
def test_valid_json_is_read_as_json(load, style, encoding):
    text = json.dumps({"jobs": [JOB | {"payload_json": PAYLOAD, "timeout_ms": 60_000.0}]}, **style)
    (job,) = load("\t" + text.replace("/", "\\/"), encoding=encoding)
    assert (job.spec.owner, job.spec.timeout_ms, json.loads(job.spec.payload)) == (JOB["owner"], 60_000, PAYLOAD)


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("text", [YAML, TOML, "# Zoë 😀\r" + YAML.replace("\n", "\r")], ids=["yaml", "toml", "mac"])
def test_every_unicode_encoding_is_read(load, text, encoding, mark):
    """Relies on `json.detect_encoding`, which Python does not document."""
    assert load(mark + text, encoding=encoding) == load(YAML)


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_another_encoding_is_named_with_its_line(mark):
    _, (problem,) = formats.documents(mark + "jobs:\n\né: 1".encode("cp1252"))
    assert (problem.line, str(problem)[:27]) == (3, "not UTF-8; save it as UTF-8")


@pytest.mark.parametrize("name", ["jobs", "jobs.yaml"])
def test_multi_document_and_yaml_style_json_are_read(load, name):
    first, second = (json.dumps({"jobs": [JOB | {"name": name}]}, ensure_ascii=False) for name in "ab")
    assert [job.name for job in load(f"{first}\n{second}", name)] == ["a", "b"]
    assert [job.name for job in load(f"{first[:-1]},}} # a comment\n---\n{second}", name)] == ["a", "b"]


@pytest.mark.parametrize("name", ["jobs", "jobs.toml"])
def test_toml_means_the_same_as_yaml(load, name):
    assert load(TOML, name) == load(TOML.replace("\n\n", "\r\n\r\n"), name) == load(YAML)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (
            '{"jobs": [\n{"name": "a"\n"owner": "b"}]}',
            """:3: not JSON: expected a comma or } in column 1, at '"o""",
        ),
        ('{"jobs": [\n', ":2: not JSON: expected a value before the end of the file"),
        ('{"jobs":\n"\\q"}', r":2: not JSON: invalid \\escape in column 2"),
        ('{"jobs":\n"\\ud83d"}', ":2: a string contains half of a surrogate pair"),
        ('{"jobs": [],\n"jobs": []}', ":2: key 'jobs' appears twice, first on line 1"),
        ('{"jobs": [{\n\n"ownr": "a"}]}', ":3: 'ownr' is not a key"),
        ("{jobs: [}", ":1: not YAML"),
        ("[[jobs]]\nname = digest", ":2: not TOML: invalid value in column 8"),
        ('[[jobs]]\nname = """', ":2: not TOML"),
        ("[[jobs]]\npayload_json = nan", r":jobs\[#1\].payload_json: nan is not a finite number"),
        (TOML + "zonee = 1", r":jobs\[#2 second\].schedule.zonee: 'zonee' is not a key"),
        (TOML.replace('owner = "Ann"\n', ""), r":jobs\[#2 second\]: second has no owner"),
        ('jobs = [\n{name = "a"},\n{name = "b", timeout = "soon"},\n]', r":jobs\[#2 b\].timeout: timeout: 'soon'"),
        ("job = []", ":1: a document is a mapping with .*, not 'job'"),
        ("{“jobs”: []}", ":1: a document is a mapping with .*, not '“jobs”'"),
    ],
)
def test_an_error_names_the_place(load, text, error):
    with pytest.raises(FileError, match=error):
        load(text)


def test_toml_reports_all_errors_of_a_job_in_order(load):
    text = TOML.replace("6e4", "'soon'\npriority = 101").replace("0 9 *", "0 99 *")
    with pytest.raises(
        FileError, match=r"(?s)3 errors.*first\].timeout_ms: .*first\].priority: .*first\].schedule.cron: "
    ):
        load(text)


@pytest.mark.parametrize(
    ("syntax", "text", "line", "cause"),
    [
        ("JSON", '// mine\n{\n"jobs": []}', 1, "at '// mine'"),
        ("JSON", '{\n/* mine */ "jobs": []}', 2, r"at '/\* mine"),
        ("JSON", '```json\n{"jobs": []}\n```', 1, "at '```json'"),
        ("JSON", '{\n\u00a0"jobs": []}', 2, "U.00A0, no-break space"),
        ("JSON", "{“jobs”: []}", 1, "it has “"),
        ("JSON", '{"jobs": [{"name": "a”, "owner": "b"}]}', 1, "it has ”"),
        ("JSON", '{"jobs": [{},\n\n]}', 1, "the comma before ] is not allowed; delete it"),
        ("JSON", "{\"jobs\": ['a']}", 1, "expected a value in column 11, at \"'a'"),
        ("JSON", '{"jobs": None}', 1, "at 'None"),
        ("JSON", '{"jobs": "a #1,\n}', 1, "invalid control character in column 16"),
        ("JSON", '{"jobs": {{ jobs }}}', 1, "is part of a template"),
        ("TOML", "```toml\n[[jobs]]\n```", 1, "at '```toml'"),
        ("TOML", "// mine\n[[jobs]]", 1, "at '// mine'"),
        ("TOML", "jobs = [] ; mine", 1, "at '; mine'"),
        ("TOML", "jobs\u00a0= []", 1, "U.00A0, no-break space"),
        ("TOML", "[[jobs]]\nname = “a”", 2, "it has “"),
        ("TOML", '[[jobs]]\nname = "a”\n', 2, "it has ”"),
        ("TOML", '[[jobs]]\r\nname = "a",\r\n', 2, "at ','"),
        ("TOML", '[[jobs]]\nname: "a"', 2, "expected '=' after a key"),
        ("TOML", '[[jobs]]\nname = "a"\nname = "b"\n', 3, "cannot overwrite a value at the end of 'name = .b.'"),
        ("TOML", "[[jobs]]\npaused = True", 2, "invalid value in column 10, at 'True'"),
        ("TOML", "[[jobs]]\nowner = ${USER}", 2, r"at '\$.USER"),
        ("TOML", "[[jobs]]\n<<<<<<< HEAD", 2, "at '<<<<<<< HEAD'"),
        ("YAML", "jobs:\n- schedule: */5 * * * *", 2, "has a schedule that starts with @ or .; quote it"),
    ],
)
def test_syntax_error_names_its_cause(load, syntax, text, line, cause):
    with pytest.raises(FileError, match=f"^1 error.*\n.*:{line}: not {syntax}: .*{cause}"):
        load(text, f"jobs.{syntax.lower()}")


@pytest.mark.parametrize(
    "text", ['{"a": "Ann\'s “x” // {{ y }}" "b": 1}', "a = '“x”' 1  # {{ y }} – z", 'a = """\n``` “x” \\q\n"""']
)
def test_strings_and_comments_are_not_blamed(text):
    _, (problem,) = formats.documents(text.encode())
    assert ";" not in str(problem)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"a": ' + "[" * 5_000, "nested deeper"),
        ("a = " + "[" * 5_000, "nested deeper"),
        ("a = " + "[" * 65 + "]" * 65, "nested deeper"),
        ("a." * 5_000 + "a = 1", "nested deeper"),
        ('{"a": [' + "1," * 6_000 + "1]}", "keys and values"),
        ("a = [" + "1," * 6_000 + "1]", "keys and values"),
        ("{}" + " " * yaml_nodes.BYTES_MAX, "allowed: at most"),
    ],
    ids=range(7),
)
def test_the_size_limits_apply(text, error, monkeypatch):
    for parser in (json_nodes, toml_nodes):
        monkeypatch.setattr(parser, "NODES_MAX", 6_000)
    _, (problem,) = formats.documents(text.encode())
    assert error in str(problem)
