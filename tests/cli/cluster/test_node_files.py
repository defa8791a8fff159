"""`tenure config init` writes complete directories, and changes none that exists."""

import os
import shutil
import tomllib
from pathlib import Path

import pytest
import yaml
from tenure.version import __version__

from sidecar.cli.app import run
from sidecar.config import checks
from sidecar.config.loading import ConfigError, load

THREE = "n1=a.example n2=10.0.0.2:9000 n3=[fd00::3]"
SEVEN = " ".join(f"n{number}=h{number}" for number in range(1, 8))


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init(words, out="prod"):
    return run(["config", "init", "--cluster", "prod", "--out", out, *words.split()])


def check(directory, *flags):
    return run(["config", "check", "--config", f"{directory}/tenure.toml", *flags])


def settings(node):
    return tomllib.loads(Path("prod", node, "tenure.toml").read_text())


def contents():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("node", "listen"), [("n1", "0.0.0.0:7071"), ("n2", "10.0.0.2:9001"), ("n3", "[fd00::3]:7071")]
)
def test_copied_directory_passes_config_check(node, listen):
    assert init(THREE) == 0
    assert settings(node)["grpc_listen"] == listen and settings(node)["bootstrap"]
    assert {key.name: key.stat().st_mode & 0o777 for key in Path("prod", node).glob("*.key")} == {f"{node}.key": 0o600}
    shutil.move(f"prod/{node}", "host")
    shutil.rmtree("prod")
    assert check("host") == 0


@pytest.mark.gate
@pytest.mark.parametrize(
    "calls",
    [
        ["n1=localhost"],
        ["1=My_Host:65534"],
        ["n1=127.0.0.1:7070 n2=127.0.0.1:7080 n3=[::1]:7090 --json"],
        ["n1=a", "n1=a n2=b"],
        [SEVEN, f"{SEVEN} n8=h8"],
    ],
)
def test_files_pass_config_check_as_written(calls, monkeypatch):
    access = os.access
    # An ordinary user can write to no system directory.
    monkeypatch.setattr(os, "access", lambda path, mode: not mode & os.W_OK and access(path, mode))
    for words in calls:
        assert init(words) == 0
        assert check(max(Path("prod").glob("*/tenure.toml")).parent) == 0


@pytest.mark.gate
@pytest.mark.parametrize("directory", ["/", "prod", "prod/n1", "prod/n2"])
def test_config_check_passes_in_other_directories(directory, tmp_path, monkeypatch):
    init(THREE)
    monkeypatch.chdir(directory)
    assert check(os.path.relpath(tmp_path / "prod/n1")) == 0


def test_keys_in_the_working_directory_come_first():
    init(THREE)
    Path("prod/n1/n1.key").rename("n1.key")
    Path("prod/n1/n1.key").write_text("outdated")
    assert check("prod/n1") == 0


def test_only_config_check_excuses_only_supervised_directories(tmp_path, monkeypatch, capsys):
    backups = tmp_path / "backups"
    monkeypatch.setattr(checks, "SUPERVISED_DIRECTORIES", (*checks.SUPERVISED_DIRECTORIES, backups))
    init(THREE)
    assert check("prod/n1", f"--backup-dir={backups}") == 0
    assert str(backups) in capsys.readouterr().err
    with pytest.raises(ConfigError, match="must be an existing directory"):
        load({"backup_dir": str(backups)}, Path("prod/n1/tenure.toml"))
    assert check("prod/n1", "--backup-dir=mistyped") == 2
    backups.touch()
    assert check("prod/n1", f"--backup-dir={backups}") == 2


def test_compose_file_mounts_what_the_settings_name():
    init(THREE)
    for service in yaml.safe_load(Path("prod/n1/compose.yaml").read_text())["services"].values():
        assert (service["image"], service["pull_policy"]) == (f"tenure:{__version__}", "never")
        assert {"{0}:{0}".format(settings("n1")[name]) for name in ("data_dir", "backup_dir")} < {*service["volumes"]}


def test_added_node_does_not_bootstrap():
    init(THREE)
    before = contents()
    assert init(f"{THREE} n4=d") == 0
    assert not settings("n4")["bootstrap"] and settings("n4")["peers"].startswith(settings("n1")["peers"])
    assert before.items() < contents().items()


@pytest.mark.parametrize("words", [THREE, "n1=moved", "n4=d", "x=a y=b z=c", f"{THREE} n4=d --cluster prd"])
def test_second_init_changes_nothing(words, capsys):
    init(THREE)
    before = contents()
    assert init(words) == 1
    assert "Nothing was changed" in capsys.readouterr().err and contents() == before


@pytest.mark.parametrize(
    "words",
    [
        "",
        "n1",
        "n1=",
        "n1=a n2=b",
        "n1=a n2=a n3=c",
        "n1=a n1=b n3=c",
        "n1=a:0",
        "n1=10.0.0.300",
        "n1=[::1::]",
        'n1=a"b',
        "../n=a",
        "ca=a",
        "n1=a --cluster " + "c" * 60,
    ],
)
def test_bad_arguments_write_nothing(words):
    assert init(words) in (1, 2)
    assert not contents()


def test_init_keeps_certificates_whose_ca_is_elsewhere():
    init("n1=a")
    shutil.rmtree("prod/n1")
    for name in ("ca.pem", "ca.key"):
        Path("prod", name).rename(name)
    before = contents()
    assert init("n1=a") == 1 and contents() == before


def test_init_does_not_recreate_deleted_directories():
    init("n1=a")
    shutil.rmtree("prod/n1")
    assert init("n1=a") == 1 and not Path("prod/n1").exists()


def test_certs_without_hosts_keeps_the_certificates():
    init(THREE)
    before = contents()
    assert run(["certs", "n1", "n2", "n3", "--cluster", "prod", "--out", "prod"]) == 0
    assert contents() == before


def test_renewal_updates_the_nodes_directories():
    init(THREE)
    before = contents()
    assert run(["certs", "--renew", "--new-authority", "--out", "prod"]) == 0
    for name in ("ca.pem", "n2.pem", "n2.key"):
        assert before[Path("prod/n2", name)] != Path("prod/n2", name).read_bytes() == Path("prod", name).read_bytes()


def test_renewal_keeps_another_clusters_node_directory():
    init(THREE)
    init(THREE, out="other")
    shutil.copytree("other/n2", "prod/n2", dirs_exist_ok=True)
    before = contents()
    assert run(["certs", "--renew", "--out", "prod"]) == 1
    assert contents() == before


def test_missing_settings_point_to_both_starts(capsys):
    assert run(["config", "check"]) == 2
    error = capsys.readouterr().err
    assert "tenure serve --single" in error and "tenure config init" in error


@pytest.mark.parametrize("address", ["b:7070", "a:9000"])
def test_init_rejects_a_new_address(address, capsys):
    init("n1=a")
    before = contents()
    assert init(f"n1={address} n2=c") == 1
    assert f"a:7070, not {address}" in capsys.readouterr().err and contents() == before


def test_check_names_what_kept_the_old_address(capsys):
    init("n1=10.0.0.1")
    moved = "--peers=n1=10.0.0.9:7070"
    assert check("prod/n1", moved) == 0
    output = capsys.readouterr().out
    assert "grpc_listen is 10.0.0.1:7071" in output and "does not name 10.0.0.9" in output
    assert "peer_listen is" not in output
    assert run(["certs", "n1=10.0.0.9", "--cluster", "prod", "--out", "prod"]) == 0
    assert check("prod/n1", moved, "--grpc-listen=10.0.0.9:7071") == 0
    assert capsys.readouterr().out.endswith("no errors found\n")


@pytest.mark.gate
@pytest.mark.parametrize(("pinned", "status"), [("127.0.0.1:7070", 2), ("10.0.0.1:7070", 0), ("0.0.0.0:9000", 0)])
def test_check_names_a_pinned_peer_listener(pinned, status, capsys):
    init("n1=10.0.0.9")
    assert check("prod/n1", f"--peer-listen={pinned}") == status
    assert f"peer_listen is {pinned}" in "".join(capsys.readouterr())
