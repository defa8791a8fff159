"""The packages can be installed safely on somebody else's machine."""

from __future__ import annotations

import json
import re
import sys
import tomllib
from collections.abc import Iterable
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from scripts.source_files import ROOT
from tests.structure.source import CLIENT, fits, imports, modules, source_files

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(("project", "packages"), [(ROOT, ("sidecar", "tenure")), (CLIENT.parent, ("tenure",))])
def test_imports_match_declared_dependencies(project: Path, packages: tuple[str, ...]) -> None:
    declared = tomllib.loads((project / "pyproject.toml").read_text())["project"]
    always = named_in(declared["dependencies"])
    extras = named_in(each for extra in declared.get("optional-dependencies", {}).values() for each in extra)
    of_google = {"google.rpc": ["googleapis-common-protos"], "google.protobuf": ["protobuf"]}
    of_otel = {
        "opentelemetry.trace": ["opentelemetry-api"],
        "opentelemetry.sdk": ["opentelemetry-sdk"],
        "opentelemetry.exporter": ["opentelemetry-exporter-otlp-proto-http"],
    }
    of_frameworks = {"agents": ["openai-agents"], "pydantic_ai": ["pydantic-ai-slim"]}
    providers = {**packages_distributions(), **of_google, **of_otel, **of_frameworks}
    imported: set[str] = set()
    for name, path in modules():
        if project == ROOT and fits(name, "tenure.frameworks"):  # Only the client has extras for the frameworks.
            continue
        for used in imports(path) if name.partition(".")[0] in packages else ():
            top = used.partition(".")[0]
            two = ".".join(used.split(".")[:2])
            if top not in sys.stdlib_module_names and top not in packages:
                imported |= named_in(providers.get(two) or providers.get(top) or [top])
    # Zone data is read as files, and the generated stubs need protobuf.
    assert always - imported <= {"tzdata", "protobuf"}
    assert imported <= always | extras


def named_in(requirements: Iterable[str]) -> set[str]:
    """Names of distributions as package indexes compare them."""
    return {re.split(r"[^\w.-]", each)[0].lower().replace("_", "-") for each in requirements}


def test_no_machine_specific_paths() -> None:
    banned = re.compile(r"(^|[\s\"'`(=:])/(home|root|work|Users)/")
    suffixes = (".py", ".ts", ".proto", ".md", ".toml", ".txt", ".yaml", ".yml", "")
    for path in source_files():
        if path.suffix in suffixes and "inbox" not in path.parts:
            for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1):
                assert not banned.search(line), f"{path.relative_to(ROOT)}:{number}: {line.strip()[:80]}"


INSTALL_BY_NAME = re.compile(
    r"git\+URL|(?<![\w/.-])tenure([-_]sidecar)?\[[a-z,-]+\]"
    r"|\b((pip[3x]?|uv|uv tool|poetry|p?npm|yarn) (install|add|i)|uvx|npx|(docker|podman|helm) pull)"
    r"( -[\w-]+)* ['\"]?tenure([-_]sidecar)?(?![\w/-])"
)


def test_nothing_advises_installing_tenure_by_name() -> None:
    """The packages are on no public index, where their names may belong to someone else."""
    examples = ("pipx install git+URL", "`tenure[redis]`", "pip install -U 'tenure-sidecar'", "docker pull tenure:1")
    assert all(map(INSTALL_BY_NAME.search, examples)) and not INSTALL_BY_NAME.search("npm i tenure-npm-1.tgz")
    texts = {
        path: path.read_text(errors="replace") for path in source_files() if not path.is_relative_to(ROOT / "tests")
    }
    found = {str(path.relative_to(ROOT)): INSTALL_BY_NAME.search(text) for path, text in texts.items()}
    assert not {name: match[0] for name, match in found.items() if match}


INSTALL = re.compile(r"(?<![\w./-])(?:([\w./-]+)/bin/)?(?:pip3? install|uv add|poetry add) ((?:\\\n|[^\n`&;])*)")
CLIENT_SOURCE = re.compile(r"clients/python|\btenure-[\d*]\S*whl")
SIDECAR_SOURCE = re.compile(
    r"""(?<!\S)['"]?(\./?|\$PWD|CHECKOUT|git\+[^\s#]+|\S*tenure_sidecar\S+)(\[.*\])?['"]?(?!\S)"""
)


def find_mixed_environments(text: str) -> set[str]:
    """Return the environments that get both packages. The active one, "", is the README's, which has the sidecar."""
    installs = INSTALL.findall(text)
    with_sidecar = {"", ".venv", "../shop/.venv"} | {venv for venv, words in installs if SIDECAR_SOURCE.search(words)}
    return with_sidecar & {venv for venv, words in installs if CLIENT_SOURCE.search(words)}


def test_nothing_puts_both_packages_into_one_environment() -> None:
    """Both own the client's files, so removing or upgrading one would break the other."""
    texts = [path.read_text(errors="replace") for path in source_files() if not path.is_relative_to(ROOT / "tests")]
    assert not find_mixed_environments("\n".join(text for text in texts if re.search("pip3? |uv add|poetry add", text)))


@pytest.mark.parametrize(
    "text",
    [
        "Run `pip install CHECKOUT/clients/python`.",
        'uv add "git+$URL#subdirectory=clients/python"',
        "../shop/.venv/bin/pip install dist/tenure-*.whl",
        "/opt/a/bin/pip install '.[otel]'\n/opt/a/bin/pip install \\\n ./clients/python",
    ],
)
def test_mixed_environment_is_found(text: str) -> None:
    assert find_mixed_environments(text)


def test_readme_has_one_pip_install() -> None:
    assert re.findall(r"\S+ install \S+", (ROOT / "README.md").read_text()) == ["pip install ."]


def test_the_npm_lock_file_names_no_registry() -> None:
    """npm would download from that host, whichever registry the user has configured."""
    packages = json.loads((ROOT / "clients/typescript/package-lock.json").read_text())["packages"]
    assert packages and not [name for name, package in packages.items() if "resolved" in package]
