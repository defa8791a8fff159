"""The manifests in examples/ and chaos/, and the image: they parse, fit each other, and give what the code takes."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from chaos.live import command
from sidecar.config.loading import load
from sidecar.config.settings import DEFAULT_SOCKET, Settings
from sidecar.config.values import split_address
from sidecar.tls.issue import write_certificates

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
AGENTS = {"agent1": "n1", "agent2": "n2", "agent3": "n3"}


@pytest.fixture
def folder() -> Iterator[Path]:
    """With a short name: a socket's path is limited."""
    with tempfile.TemporaryDirectory(prefix="t-") as made:
        yield Path(made)


def settings(
    environment: Mapping[str, str], mounts: Mapping[str, str], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Settings:
    """Return a sidecar's settings. ``mounts`` locates the volumes, and a test directory replaces each."""
    with monkeypatch.context() as patch:
        for name, value in environment.items():
            for path, volume in mounts.items():
                value = re.sub(rf"^{path}(?=/|$)", str(folder / volume), value)
            patch.setenv(name, value)
        return load().settings  # every mistake is an error, unknown names and missing files included


def all_agree(found: Mapping[str, Settings]) -> None:
    """One cluster: everybody is in it, under its own name and at its own place."""
    one = next(iter(found.values()))
    assert set(found) == set(one.peers) == {each.node_id for each in found.values()}
    for each in found.values():
        assert (each.peers, each.cluster_id, each.bootstrap) == (one.peers, one.cluster_id, True)
        assert not each.insecure
        ports = {split_address(address)[1] for address in each.peers.values()}
        assert ports == {split_address(each.peer_bind)[1]}


def load_example() -> Any:
    """Return the Compose example, with the defaults of its variables."""
    return yaml.safe_load(re.sub(r"\$\{\w+:-(.*?)\}", r"\1", (EXAMPLES / "compose.yaml").read_text()))


@pytest.mark.parametrize(("name", "node"), AGENTS.items())
def test_example_agent_shares_only_its_sidecars_socket(name: str, node: str) -> None:
    services = load_example()["services"]
    agent = services[name]
    assert agent["volumes"] == [f"{node}-socket:{Path(DEFAULT_SOCKET).parent}"]
    assert agent["depends_on"] == [node]
    assert agent["group_add"] == re.findall(r"^ARG GID=(\d+)$", dockerfile(), re.MULTILINE)
    assert not set(agent["networks"]) & set(services[node].get("networks", ["default"]))


def test_example_builds_each_image_once_and_pulls_none() -> None:
    services = load_example()["services"].values()
    assert sorted(each["image"] for each in services if "build" in each) == sorted({each["image"] for each in services})
    assert {each["pull_policy"] for each in services} == {"never"}


def test_example_agent_shares_the_sidecars_base() -> None:
    bases = re.findall(r"^FROM (.+)", (EXAMPLES / "agent/Dockerfile").read_text(), re.MULTILINE)
    assert bases == re.findall(r"^ARG BASE=(.+)", dockerfile(), re.MULTILINE)


def test_example_publishes_only_the_dashboard_on_loopback() -> None:
    services = load_example()["services"]
    _, port = split_address(services["n1"]["environment"]["TENURE_PAGE_LISTEN"])
    published = {name: each["ports"] for name, each in services.items() if "ports" in each}
    assert published == {"n1": [f"127.0.0.1:{port}:{port}"]}


def test_example_compose_file_matches_sidecar_settings(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    compose = load_example()
    services = {name: each for name, each in compose["services"].items() if name not in AGENTS}
    command = services.pop("certificates")["command"]
    nodes = command[1:4]
    cluster = command[command.index("--cluster") + 1]
    assert (command[0], nodes) == ("certs", list(services))
    write_certificates(folder / "certificates", cluster, {node: [] for node in nodes})
    found = {}
    for node, service in services.items():
        mounts = dict(reversed(volume.split(":")[:2]) for volume in service["volumes"])
        assert set(mounts.values()) <= set(compose["volumes"])
        # What the image sets by itself is on volumes as well.
        defaults = {"TENURE_DATA_DIR": "/var/lib/tenure", "TENURE_AGENT_SOCKET": DEFAULT_SOCKET}
        found[node] = settings(defaults | service["environment"], mounts, folder, monkeypatch)
        assert found[node].data_dir == folder / f"{node}-data"
        assert Path(found[node].agent_socket).parent == folder / f"{node}-socket"
        assert Path(found[node].operator_socket).parent == found[node].data_dir
        assert split_address(found[node].http_listen)[0] == "127.0.0.1"
        assert found[node].drain_timeout_ms < 1_000 * int(service["stop_grace_period"].removesuffix("s"))
    all_agree(found)


def test_chaos_compose_file_matches_cluster_services() -> None:
    file = ROOT / "chaos" / "compose.yaml"
    compose = yaml.safe_load(file.read_text())
    (included,) = compose["include"]
    cluster = yaml.safe_load((file.parent / included).read_text())
    ((name, service),) = compose["services"].items()
    stages = re.findall(r"^FROM .*?(?: AS (\w+))?$", dockerfile(), re.MULTILINE)
    assert service["build"]["target"] in stages and stages[-1] == ""
    assert set(service["depends_on"]) == set(cluster["services"]) - {"certificates", *AGENTS}

    *sockets, report = service["volumes"]
    mounts = dict(volume.split(":") for volume in sockets)
    assert set(mounts) == {f"{node}-socket" for node in service["depends_on"]} <= set(cluster["volumes"])
    assert service["entrypoint"][:4] == ["python3", "-m", "chaos", "live"]
    options = command.parse([*service["entrypoint"][4:], "leader-lost", "--minutes", "5"])
    assert options.against == [f"unix:{path}/tenure.sock" for path in mounts.values()]
    assert (str(options.report), options.scenarios) == (report["target"], ["leader-lost"])
    assert (file.parent / report["source"]).resolve() == (ROOT / command.REPORT).resolve()

    # Who runs it must be in the group of the sidecars.
    (group,) = re.findall(r"^ARG GID=(\d+)$", dockerfile(), re.MULTILINE)
    assert f'--user "$(id -u):{group}" {name}' in file.read_text()


@pytest.mark.process
def test_chaos_image_contains_all_needed_sources(tmp_path: Path) -> None:
    """The image needs only the copied files and the packages."""
    (stage,) = re.findall(r"^FROM \w+ AS chaos$(.*?)^FROM ", dockerfile(), re.MULTILINE | re.DOTALL)
    (suite,) = re.findall(r"^ENV PYTHONPATH=(\S+)$", stage, re.MULTILINE)
    allowed = (ROOT / ".dockerignore").read_text().splitlines()
    for sources, target in re.findall(r"^COPY (.*) (\S+)$", stage, re.MULTILINE):
        place = tmp_path / Path(target).relative_to(suite)
        for source in sources.split():
            assert any(f"!{each}" in allowed for each in (source, *Path(source).parents)), source
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, place, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                place.mkdir(exist_ok=True)
                shutil.copy(ROOT / source, place)
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    program = "import chaos.live.command, chaos.live.load, examples.ledger; print(chaos.__file__, examples.__file__)"
    environment = os.environ | {"PYTHONPATH": path}
    said = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environment, text=True)
    assert said.split() == [str(tmp_path / name / "__init__.py") for name in ("chaos", "examples")]


def test_image_copies_all_wheel_sources():
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    copied = " ".join(re.findall(r"^COPY (.+) /src/\S*$", dockerfile(), re.MULTILINE)).split()
    allowed = re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    for needed in map(Path, (*wheel["packages"], *wheel["force-include"])):
        assert any(map(needed.is_relative_to, copied)) and any(map(needed.is_relative_to, allowed)), needed


def dockerfile() -> str:
    return (ROOT / "Dockerfile").read_text()
