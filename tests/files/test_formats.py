"""Job files in JSON and TOML mean the same as in YAML, and their errors name the format and the line."""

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


def test_multi_document_and_yaml_style_json_are_read(load):
    first, second = (json.dumps({"jobs": [JOB | {"name": name}]}, ensure_ascii=False) for name in "ab")
    assert [job.name for job in load(f"{first}\n{second}")] == ["a", "b"]
    assert [job.name for job in load(f"{first[:-1]},}} # a comment\n---\n{second}", "jobs.json")] == ["a", "b"]


@pytest.mark.parametrize("name", ["jobs", "jobs.toml"])
def test_toml_means_the_same_as_yaml(load, name):
    assert load(TOML, name) == load(TOML.replace("\n\n", "\r\n\r\n"), name) == load(YAML)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (
            '{"jobs": [\n{"name": "a"\n"owner": "b"}]}',
            """:3: not JSON: expected a comma or } in column 1, but found '"o""",
        ),
        ('{"jobs": [\n', ":2: not JSON: expected a value before the end of the file"),
        ('{"jobs":\n"\\q"}', r":2: not JSON: invalid \\escape in column 2"),
        ('{"jobs":\n"\\ud83d"}', ":2: a string contains half of a surrogate pair"),
        ('{"jobs": [],\n"jobs": []}', ":2: key 'jobs' appears twice, first on line 1"),
        ('{"jobs": [{\n\n"ownr": "a"}]}', ":3: 'ownr' is not a key"),
        ("{jobs: [}", ":1: not YAML"),
        ("[[jobs]]\nname = digest", ":2: not TOML: invalid value in column 8"),
        ('[[jobs]]\nname = """', ":2: not TOML"),
        ("[[jobs]]\npayload_json = nan", ":2: nan is not a finite number"),
        (TOML + "zonee = 1", ":20: 'zonee' is not a key"),
        (TOML.replace('owner = "Ann"\n', ""), ":13: second has no owner"),
        ('jobs = [\n{name = "a"},\n{name = "b", timeout = "soon"},\n]', ":3: timeout: 'soon'"),
    ],
)
def test_an_error_names_the_line(load, text, error):
    with pytest.raises(FileError, match=error):
        load(text)


@pytest.mark.parametrize("named", [True, False])
@pytest.mark.parametrize(
    ("syntax", "text", "cause"),
    [
        ("JSON", '// mine\n{\n"jobs": []}', "line 1 has a comment"),
        ("JSON", '{\n/* mine */ "jobs": []}', "line 2 has a comment"),
        ("JSON", '```json\n{"jobs": []}\n```', "line 1 is a Markdown code fence"),
        ("JSON", '{\n\u00a0"jobs": []}', "line 2 it has U.00A0, no-break space"),
        ("JSON", "{“jobs”: []}", "line 1 it has “"),
        ("JSON", '{"jobs": [{"name": "a”, "owner": "b"}]}', "line 1 it has ”"),
        ("JSON", '{"jobs": [{},\n\n]}', "line 1 has a trailing comma"),
        ("JSON", "{\"jobs\": ['a']}", "line 1 has single quotes"),
        ("JSON", '{"jobs": None}', "write null"),
        ("JSON", '{"jobs": "a #1,\n}', "line 1 has a string that does not end"),
        ("JSON", '{"jobs": {{ jobs }}}', "line 1 is part of a template"),
        ("TOML", "```toml\n[[jobs]]\n```", "line 1 is a Markdown code fence"),
        ("TOML", "// mine\n[[jobs]]", "line 1 has a comment that does not start with #"),
        ("TOML", "jobs = [] ; mine", "line 1 has a comment that does not start with #"),
        ("TOML", "jobs\u00a0= []", "line 1 it has U.00A0, no-break space"),
        ("TOML", "[[jobs]]\nname = “a”", "line 2 it has “"),
        ("TOML", '[[jobs]]\r\nname = "a",\r\n', "line 2 has a trailing comma"),
        ("TOML", '[[jobs]]\nname: "a"', "line 2 has a colon"),
        ("TOML", "[[jobs]]\ntimeout = 5m", "line 2 has text without quotes"),
        ("TOML", "[[jobs]]\npaused = True", "write true or false"),
        ("TOML", "[[jobs]]\nowner = null", "TOML has no null"),
        ("TOML", "[[jobs]]\nowner = ${USER}", "line 2 has a variable"),
        ("TOML", "[[jobs]]\nschedule = {\n=\n}", "line 2 starts an inline table"),
        ("TOML", "[[jobs]]\n<<<<<<< HEAD", "line 2 marks a merge conflict"),
    ],
)
def test_syntax_error_names_its_cause(load, syntax, text, cause, named):
    with pytest.raises(FileError, match=f"not {syntax}: .*{cause}"):
        load(text, f"jobs.{syntax.lower()}" if named else "jobs")


@pytest.mark.parametrize(
    "text", ['{"a": "Ann\'s “x” // {{ y }}" "b": 1}', "a = '“x”' 1  # {{ y }} – z", 'a = """\n``` “x” \\q\n"""']
)
def test_strings_and_comments_are_not_blamed(text):
    _, (problem,) = formats.documents(text.encode())
    assert ";" not in str(problem)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[" * 5_000, "nested deeper"),
        ("a = " + "[" * 5_000, "nested deeper"),
        ("a." * 5_000 + "a = 1", "nested deeper"),
        ("[" + "1," * 6_000 + "1]", "keys and values"),
        ("a = [" + "1," * 6_000 + "1]", "keys and values"),
        ("{}" + " " * yaml_nodes.BYTES_MAX, "allowed: at most"),
    ],
    ids=range(6),
)
def test_the_size_limits_apply(text, error, monkeypatch):
    for parser in (json_nodes, toml_nodes):
        monkeypatch.setattr(parser, "NODES_MAX", 6_000)
    _, (problem,) = formats.documents(text.encode())
    assert error in str(problem)
