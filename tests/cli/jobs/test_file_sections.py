"""Every command that reads a job file accepts any of its sections, in any order and format."""

import io
import json
from itertools import permutations, product
from pathlib import Path

import pytest
import yaml

from sidecar.files import job_files

pytestmark = pytest.mark.process

ITEMS = {
    "jobs": {"name": "j", "owner": "a", "runbook_url": "https://example.org", "schedule": "manual"},
    "limits": {"name": "l", "runs_at_once": 2},
    "budgets": {"name": "b", "usd": "1/day"},
}


def write_toml(document):
    """TOML has no null, and its plain keys must come before its tables."""
    plain = tables = ""
    for key, value in document.items():
        if key in ITEMS and value:
            tables += f"[[{key}]]\n" + write_toml(value[0])
        else:
            plain += f"{key} = {json.dumps(value or [])}\n"
    return plain + tables


WRITERS = {
    "yaml": lambda document: yaml.safe_dump(document, sort_keys=False).replace(" null", ""),
    "yml": lambda document: yaml.safe_dump_all({key: value} for key, value in document.items()),
    "json": json.dumps,
    "toml": write_toml,
}
DOCUMENTS = [
    dict(zip(keys, values, strict=True))
    for count in (1, 2, 3)
    for keys in permutations(ITEMS, count)
    for values in product(*(([ITEMS[key]], [], None) for key in keys))
]


def give_stdin(monkeypatch, text):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))


@pytest.mark.gate
@pytest.mark.parametrize("suffix", ["yaml", "json", "toml"])
def test_any_sections_are_read_from_stdin(suffix, monkeypatch):
    extra = {"tenant": "acme", "x-note": "text"}
    for document in DOCUMENTS:
        for whole in (document, extra | document, document | extra):
            give_stdin(monkeypatch, WRITERS[suffix](whole))
            found = job_files.load(["-"], "default")
            tenants = [each.tenant for each in (*(job.definition for job in found.jobs), *found.limits, *found.budgets)]
            assert tenants == [whole.get("tenant", "default") for items in document.values() if items], whole


@pytest.mark.parametrize("suffix", WRITERS)
def test_every_command_accepts_any_sections(terminal, suffix):
    file = Path(f"all.{suffix}")
    for text, document in {WRITERS[suffix](each): each for each in DOCUMENTS}.items():
        file.write_text(text)
        count = sum(map(bool, document.values()))
        assert len(json.loads(terminal.ok(f"job preview -f {file} --json").out)) == bool(document.get("jobs")), text
        assert terminal.ok(f"job apply -f {file} --dry-run").out.count("would be created") == count, text
        terminal.ok(f"job apply -f {file}")
        assert "nothing to remove" in terminal.ok(f"job prune -f {file} --yes").out, text
        file.write_text(WRITERS[suffix](dict.fromkeys(document)))
        assert terminal.ok(f"job prune -f {file} --yes").out.count("is removed") == count, text


def test_review_and_preview_explain_a_file_of_limits(terminal):
    Path("f").write_text(json.dumps({"limits": [ITEMS["limits"]]}))
    assert "limit l: would be created" in terminal.ok("job apply -f f --dry-run -o markdown").out
    assert "no jobs to preview" in terminal.ok("job preview -f f").err


def test_export_of_no_jobs_can_be_applied(terminal):
    Path("f").write_text(terminal.ok("job export none").out)
    terminal.ok("job apply -f f")


def test_emptied_file_prunes_only_its_tenant(terminal):
    for tenant in ("big", "acme"):
        Path("f").write_text(json.dumps({"tenant": tenant, "jobs": [ITEMS["jobs"]]}))
        terminal.ok("job apply -f f")
    Path("f").write_text("tenant: acme\njobs:\n")
    assert terminal.ok("job prune -f f --yes --tenant big").out == "acme/j: is removed, it has left f\n"


def test_stdin_prunes_no_job_without_a_file(terminal, monkeypatch):
    files = [json.dumps({"jobs": [ITEMS["jobs"] | {"name": name}]}) for name in ("piped", "filed")]
    give_stdin(monkeypatch, files[0])
    Path("own").write_text(files[1])
    terminal.ok("job apply -f own -f -")
    for flags in ("-f own -f -", "-f -"):
        give_stdin(monkeypatch, "jobs: []")
        assert "nothing to remove" in terminal.ok(f"job prune {flags} --yes").out
