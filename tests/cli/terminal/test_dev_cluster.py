"""When commands use the development cluster of their directory, and what they say when they do not."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from sidecar.dev.processes import base_environment, tie_to_parent
from tests.support.empty_host import on_empty_host
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

USING = "using the development cluster in "
JOB = {"name": "parcels", "owner": "team-a", "runbook_url": "https://example.org/runbook", "schedule": "manual"}


def start(directory: Path, script: str, **streams: Any) -> subprocess.Popen[str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = base_environment() | {"PATH": path, "HOME": str(directory)}
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | streams
    return subprocess.Popen(tie_to_parent(on_empty_host(script)), cwd=directory, env=environment, text=True, **streams)


def run(directory: Path, script: str, status: int = 0) -> tuple[str, str]:
    process = start(directory, script)
    out, err = process.communicate(timeout=90)
    assert process.returncode == status and "Traceback" not in err, (out, err)
    return out, err


@contextmanager
def running(directory: Path, command: str) -> Iterator[subprocess.Popen[str]]:
    log = directory / "log"
    with log.open("w") as file, start(directory, f"exec {command}", stdout=file, stderr=file) as dev:
        try:
            wait_until(lambda: "#token=" in log.read_text() or dev.poll() is not None, 90)
            assert dev.poll() is None, log.read_text()
            yield dev
        finally:
            dev.terminate()


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A directory with a running cluster. Its path is so long that the sockets are elsewhere, behind a link."""
    directory = tmp_path_factory.mktemp("project") / ("long name " * 8).strip()
    directory.mkdir()
    (directory / "jobs.json").write_text(json.dumps({"jobs": [JOB]}))
    with running(directory, "tenure dev --no-agents"):
        run(directory, "tenure job apply -f jobs.json")
        yield directory


def test_cluster_is_named_only_on_standard_error(project: Path) -> None:
    out, err = run(project, "tenure job ls")
    assert "parcels" in out and "development" not in out
    assert err.count(f"{USING}{project}/.tenure/dev\n") == 1

    out, err = run(project, "tenure job ls --json")
    assert [job["name"] for job in json.loads(out)] == ["parcels"]
    assert json.loads(err) == {"dev_cluster": f"{project}/.tenure/dev"}


def test_confirmation_names_the_cluster(project: Path) -> None:
    ours, theirs = pty.openpty()
    try:
        os.write(ours, b"n\n")
        asking = start(project, "tenure job delete 'par*' --reason test", stdin=theirs, stdout=theirs, stderr=theirs)
        assert asking.wait(90) == 1
        assert f"cluster in {project}/.tenure/dev. Delete 1 job? [y/N]" in os.read(ours, 65_536).decode()
    finally:
        os.close(ours)
        os.close(theirs)


def test_completion_follows_the_same_rule_silently(project: Path) -> None:
    complete = "_TENURE_COMPLETE=complete_bash _TYPER_COMPLETE_ARGS='tenure job show p' tenure"
    assert run(project, complete) == ("parcels\n", "")
    assert not "".join(run(project, f"mkdir /var/lib/tenure; {complete}")).strip()


@pytest.mark.parametrize(
    ("command", "why", "status"),
    [
        ("tenure --address unix:/run/tenure/tenure.sock job ls", "--address was given", 4),
        ("tenure job ls --tls-ca absent.pem", "--tls-ca was given", 2),
        ("TENURE_ADDRESS= tenure job ls", "TENURE_ADDRESS is set", 4),
        ("TENURE_TLS_KEY=absent.key tenure job ls", "TENURE_TLS_KEY is set", 2),
        ("TENURE_CONFIG=tenure.toml tenure job ls", "TENURE_CONFIG is set", 4),
        ("TENURE_DATA_DIR=/var/lib/other tenure job ls", "TENURE_DATA_DIR is set", 4),
        ("mkdir /var/lib/tenure; tenure job ls", "/var/lib/tenure exists", 4),
        ("mkdir /run/tenure; tenure job ls", "/run/tenure exists", 4),
        ("tenure lock report -- true", "an agent needs its address", 4),
    ],
)
def test_unused_cluster_is_explained(project: Path, command: str, why: str, status: int) -> None:
    _, err = run(project, command, status)
    assert f"because {why}" in err and "tenure dev env" in err and USING not in err


def test_own_single_sidecar_comes_first_even_when_down(project: Path) -> None:
    own = "/var/lib/ann/.local/state/tenure"
    prepare = (
        "echo ann:x:1234:1234::/var/lib/ann:/bin/sh > /run/passwd && mount -n --bind /run/passwd /etc/passwd && "
        f"mkdir -p {own}"
    )
    ls = "unshare --user --map-user=1234 tenure job ls"
    _, err = run(project, f"{prepare} && {ls}", 4)
    assert f"{own}/operator.sock" in err and f"because {own} exists" in err

    serve = f'ln -s "$(readlink .tenure/dev/sockets)/n2.sock" {own}/operator.sock'
    out, err = run(project, f"{prepare} && {serve} && {ls}")
    assert "parcels" in out and USING not in err


@pytest.mark.parametrize("environment", ["", "TENURE_DATA_DIR=/var/lib/tenure TENURE_HTTP_LISTEN=127.0.0.1:8321"])
def test_system_sidecar_is_found_on_host_and_in_image(project: Path, environment: str) -> None:
    serve = 'mkdir /var/lib/tenure && ln -s "$(readlink .tenure/dev/sockets)/n2.sock" /var/lib/tenure/operator.sock'
    out, err = run(project, f"{serve} && {environment} tenure job ls")
    assert "parcels" in out and USING not in err


def test_advice_works_when_pasted(project: Path) -> None:
    _, err = run(project, "TENURE_TOKEN=secret tenure job ls --json", 4)
    remedy = json.loads(err)["error"]["todo"].rpartition("run: ")[2]
    out, err = run(project, f"export TENURE_TOKEN=secret; {remedy}; tenure job ls; tenure job show absent", 1)
    assert "parcels" in out and "development" not in err


def test_waiting_worker_is_given_the_remedy(project: Path) -> None:
    log = project / "worker.log"
    with log.open("w") as file, start(project, "exec tenure worker --job parcels -- true", stderr=file) as worker:
        try:
            wait_until(lambda: "/run/tenure/tenure.sock" in log.read_text(), 90)
        finally:
            worker.kill()
    assert "tenure dev env --agent" in log.read_text()


@pytest.mark.parametrize(
    ("prepare", "why"),
    [
        ("true", "it is a copy of"),
        ("chmod 777 .tenure/dev", "other users can write to .tenure/dev"),
        ("chown 12345 .tenure/dev", ".tenure/dev belongs to another user"),
        ('rm -r .tenure; ln -s "$STATE" .tenure', ".tenure is a symbolic link"),
        ('rm -r .tenure/dev; ln -s "$STATE/dev" .tenure/dev', ".tenure/dev is a symbolic link"),
    ],
)
def test_foreign_state_is_not_used(project: Path, tmp_path: Path, prepare: str, why: str) -> None:
    if "chown" in prepare and os.getuid() != 0:
        pytest.skip("needs root")
    copy = f"""STATE='{project}/.tenure'; mkdir -p -m 700 .tenure/dev; cp -P "$STATE/dev/sockets" .tenure/dev"""
    assert f"because {why}" in run(tmp_path, f"{copy}; {prepare}; tenure job ls", 4)[1]


def test_cluster_is_found_from_a_subdirectory(project: Path) -> None:
    run(project, "mkdir -p -m 700 src/app src/.tenure/dev")  # A stale directory lies in between.
    below = project / "src/app"
    out, err = run(below, "tenure job ls && tenure dev heal")
    assert "parcels" in out and f"{USING}{project}/.tenure/dev\n" in err
    assert "an agent needs its address" in run(below, "tenure lock report -- true", 4)[1]
    assert USING not in run(below, "tenure --address unix:/run/absent.sock job ls", 4)[1]
    assert "no development cluster" in run(below, "tenure dev --state-dir .tenure/dev heal", 1)[1]


def test_untrusted_parent_is_used_only_by_name(project: Path, tmp_path: Path) -> None:
    (tmp_path / ".tenure").symlink_to(project / ".tenure")
    (below := tmp_path / "src").mkdir()
    assert "symbolic link" in run(below, "tenure dev heal", 1)[1]
    remedy = json.loads(run(below, "tenure job ls --json", 4)[1])["error"]["todo"].rpartition("run: ")[2]
    assert "parcels" in run(below, f"{remedy}; tenure job ls")[0]
    if os.getuid() == 0:
        os.lchown(tmp_path / ".tenure", 12345, -1)
        assert "development" not in run(below, "tenure job ls", 4)[1]


def test_data_of_a_killed_cluster_returns_after_forgetting_keep(tmp_path: Path) -> None:
    (tmp_path / "jobs.json").write_text(json.dumps({"jobs": [JOB]}))
    with running(tmp_path, "tenure dev --no-agents --keep") as dev:
        run(tmp_path, "git init -q && tenure job apply -f jobs.json")
        dev.kill()
    with running(tmp_path, "tenure dev"):
        assert "parcels" not in run(tmp_path, "tenure job ls")[0]
        advice = (tmp_path / "log").read_text().partition("and run: ")[2].splitlines()[0]
    assert "--no-agents" in advice, "the examples would add their jobs"
    with running(tmp_path, advice):
        assert "parcels" in run(tmp_path, "tenure job ls")[0]
        assert ".tenure" not in run(tmp_path, "git status --porcelain")[0]


def test_stale_state_is_ignored(tmp_path: Path) -> None:
    bind = """python -c 'import socket; socket.socket(socket.AF_UNIX).bind(".tenure/dev/control.sock")'"""
    _, err = run(tmp_path, f"mkdir -p -m 700 .tenure/dev && {bind} && tenure job ls", 4)
    assert "development" not in err


def test_dashboard_link_survives_a_killed_node(project: Path) -> None:
    status = json.loads(run(project, "tenure dev status --json")[0])
    retry = "for _ in 1 2 3 4 5; do tenure dashboard && break; done"  # An election may be under way.
    out, err = run(project, f"tenure dev kill node 1 >&2; {retry}; tenure dev restart >&2")
    assert out.startswith((f"{status['pages']['n2']}/#token=", f"{status['pages']['n3']}/#token="))
    assert "tenure auth token revoke" in err and "--address" not in err


def test_suspended_cluster_is_reported(project: Path) -> None:
    pid = int((project / ".tenure/dev/.tenure-dev").read_text())
    os.kill(pid, signal.SIGSTOP)
    try:
        assert "'tenure dev' does not respond" in run(project, "tenure job ls --timeout 0.1", 4)[1]
    finally:
        os.kill(pid, signal.SIGCONT)
    run(project, "until tenure health --ready; do :; done")
