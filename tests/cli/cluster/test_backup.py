"""Backups as files: what is said of them, and what becomes of wrong ones. end_to_end/test_backup.py runs clusters."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from sidecar.cli.app import run
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore, encode_header, new_hash, read_backup
from sidecar.core.commands import Request, Stamp, Tick
from sidecar.core.machine import Machine
from sidecar.proposer.proposer import decode_snapshot
from sidecar.server import restoring, sizing

# Of release 0.2.0. Every later one restores it.
KEPT = Path(__file__).parent / "testdata" / "prod_0_2.backup"
NOW_MS = 1_900_000_000_000


@pytest.fixture(autouse=True)
def _settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "node_id": "n2",
        "cluster_id": "again",
        "peers": "n1=127.0.0.1:7071,n2=127.0.0.1:7072,n3=127.0.0.1:7073",
        "insecure": "true",
        "data_dir": str(tmp_path / "data"),
        "agent_socket": str(tmp_path / "agent.sock"),
    }.items():
        monkeypatch.setenv(f"TENURE_{name.upper()}", value)


def begun(folder: Path, node: str = "n2") -> Machine:
    """The state after the first entry of the new cluster."""
    identity = StoreIdentity("again", node)
    store = SqliteLogStore(folder, identity, ("n1", "n2", "n3"))
    try:
        meta = store.snapshot
        assert meta is not None
        assert (store.amnesiac_term, store.term, store.commit_index) == (0, meta.term, meta.index)
        machine = Machine()
        machine.restore(decode_snapshot(FileSnapshotStore(folder, identity).read(meta)).machine)
    finally:
        store.close()
    machine.apply(Stamp(machine.stamp.cluster_ms, NOW_MS), Request(command=Tick()))
    return machine


def test_standard_input_is_read_without_opening_it_again(monkeypatch):
    """Opening /dev/stdin fails if another user created the pipe."""
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(KEPT.read_bytes())))
    assert run(["backup", "verify", "-"]) == 0


def test_backup_of_each_release_can_be_restored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "verify", str(KEPT), "--json"]) == 0
    held = json.loads(capsys.readouterr().out)
    assert (held["cluster_id"], held["release"], held["saved_wall_ms"]) == ("prod", "0.2.0", 1_800_000_000_000)
    assert run(["backup", "restore", str(KEPT)]) == 0
    machine = begun(tmp_path / "data")
    assert machine.counts()["jobs"] == held["jobs"] > 0
    assert (machine.counts()["sessions"], machine.counts()["runs"]) == (0, 0)
    assert machine.kill_epoch == NOW_MS * 1_000 <= machine.last_token < 2**53
    switch = machine.effective_switch("", "")
    assert switch is not None and "restored from a backup of 2027-01-15" in switch.reason


def test_backup_of_a_lagging_node_is_dated_by_its_state(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    header, payload = read_backup(KEPT, io.BytesIO(KEPT.read_bytes()))
    content = encode_header(replace(header, wall_ms=NOW_MS)) + bytes(payload)
    file = tmp_path / "late.backup"
    file.write_bytes(content + new_hash(content).digest())
    assert run(["backup", "verify", str(file), "--json"]) == 0
    facts = json.loads(capsys.readouterr().out)
    assert facts["state_wall_ms"] < facts["saved_wall_ms"] == NOW_MS
    for command in ("verify", "restore"):
        assert run(["backup", command, str(file)]) == 0
        assert "as of 2027-01-15" in capsys.readouterr().out
    switch = begun(tmp_path / "data").effective_switch("", "")
    assert switch is not None and "backup of 2027-01-15" in switch.reason


def test_restored_nodes_have_identical_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    digests = set()
    for node in ("n1", "n2", "n3"):
        monkeypatch.setenv("USER", f"somebody-on-{node}")
        assert run(["backup", "restore", str(KEPT), "--node-id", node, "--data-dir", str(tmp_path / node)]) == 0
        digests.add(begun(tmp_path / node, node).digest())
    assert len(digests) == 1


def test_restored_cluster_starts_at_backup_index(tmp_path: Path) -> None:
    header, _ = read_backup(KEPT, io.BytesIO(KEPT.read_bytes()))
    assert run(["backup", "restore", str(KEPT)]) == 0
    with closing(SqliteLogStore(tmp_path / "data", StoreIdentity("again", "n2"), ("n1", "n2", "n3"))) as store:
        assert (store.commit_index, store.term) == (header.index, header.term)


def test_first_token_option_sets_next_fencing_token(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "restore", "--first-token", "5000"]) == 0
    machine = begun(tmp_path / "data")
    assert machine.last_token == 4_999
    assert machine.effective_switch("", "").of_restore
    assert run(["backup", "restore", str(KEPT), "--first-token", "7", "--data-dir", str(tmp_path / "other")]) == 2
    assert "--first-token 7 is not allowed: 292 to" in capsys.readouterr().err


def test_restore_leaves_nonempty_data_directory_unchanged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "restore", str(KEPT)]) == 0
    before = begun(tmp_path / "data").digest()
    assert run(["backup", "restore"]) == 1
    assert "already holds a node's data" in capsys.readouterr().err
    assert run(["backup", "restore", str(KEPT), "--if-empty"]) == 0
    assert "was not changed" in capsys.readouterr().out
    assert begun(tmp_path / "data").digest() == before


def test_restore_if_empty_needs_no_backup_file_once_restored(tmp_path: Path) -> None:
    without = ["backup", "restore", str(tmp_path / "gone"), "--if-empty"]
    assert run(without) == 1
    assert run(["backup", "restore", str(KEPT), "--if-empty"]) == 0
    assert run(without) == 0
    assert run([*without, "--cluster-id", "another"]) == 1
    assert begun(tmp_path / "data").counts()["jobs"] > 0


def test_pause_notice_appears_with_and_without_jobs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "restore"]) == 0
    (empty,) = (tmp_path / "data" / "snapshots").glob("*.snapshot")
    for name, file in (("a", empty), ("b", KEPT)):
        capsys.readouterr()
        assert run(["backup", "restore", str(file), "--cluster-id", name, "--data-dir", str(tmp_path / name)]) == 0
        printed = " ".join(capsys.readouterr().out.split())
        assert "jobs and leaders are paused" in printed and "reject new keys" in printed and "tenure resume" in printed


@pytest.mark.process
def test_backup_is_read_from_stdin() -> None:
    command = [sys.executable, "-m", "sidecar", "backup", "verify", "-"]
    assert b"the backup is intact" in subprocess.check_output(command, input=KEPT.read_bytes(), timeout=120)


def test_snapshot_file_works_as_backup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "restore", str(KEPT)]) == 0
    (snapshot,) = (tmp_path / "data" / "snapshots").glob("*.snapshot")
    assert run(["backup", "verify", str(snapshot)]) == 0
    assert "cluster   again, saved by node n2\nstate     as of 2027-01-15" in capsys.readouterr().out
    other = ["--cluster-id", "third", "--data-dir", str(tmp_path / "other")]
    assert run(["backup", "restore", str(snapshot), *other]) == 0


def test_restore_requires_new_cluster_id(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "restore", str(KEPT), "--cluster-id", "prod"]) == 2
    assert "give the new cluster another cluster_id" in capsys.readouterr().err
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (lambda content: content[:-1], "was written with another size"),
        (lambda content: content[:9_000] + b"?" + content[9_001:], "its checksum is wrong"),
        (lambda content: b"", "too short"),
        (lambda content: b"jobs:\n- name: digest\n" * 9, "not a Tenure snapshot"),
        (None, "No such file"),
    ],
    ids=["cut off", "a changed byte", "empty", "another file", "missing"],
)
def test_damaged_backup_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], damage: object, said: str
) -> None:
    file = tmp_path / "damaged"
    if callable(damage):
        file.write_bytes(damage(KEPT.read_bytes()))
    for command in ("verify", "restore"):
        assert run(["backup", command, str(file)]) == 1
        told = capsys.readouterr().err
        assert said in told and "data folder" not in told and "data directory" not in told
        assert ("use another backup" if damage else "may read the file") in told
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(("memory_mb", "needs"), [(50, "needs more than 224 MB"), (250, "needs 324 MB")])
def test_backup_too_large_for_the_memory_is_rejected_unloaded(tmp_path, monkeypatch, capsys, memory_mb, needs):
    with restoring.open_backup(KEPT) as backup:
        jobs = backup.machine.counts()["jobs"]
    monkeypatch.setitem(sizing.ROW_BYTES, "jobs", 100_000_000 // jobs)
    with monkeypatch.context() as patch:
        patch.setattr(restoring, "memory_bytes", lambda: (0, memory_mb * 1_000_000))
        patch.setattr(Machine, "restore", lambda *_: pytest.fail("the state was loaded"))
        assert run(["backup", "restore", str(KEPT)]) != 0
    said = " ".join(capsys.readouterr().err.split())
    assert needs in said and f"may use {memory_mb} MB" in said and "give every node that much memory" in said
    assert not (tmp_path / "data").exists()
    monkeypatch.setattr(restoring, "memory_bytes", lambda: (0, 324_000_000))
    assert run(["backup", "restore", str(KEPT)]) == 0
