"""The image downloads only what its locks name, and they agree with pyproject.toml."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.deploy.test_example_manifests import ROOT, dockerfile

LOCKS = ROOT / "deploy/image"
MANIFEST = tomllib.loads((ROOT / "pyproject.toml").read_text())
ENTRY = re.compile(
    r"^(?P<name>[\w-]+)==(?P<version>[\w.]+)( ; .+)?( \\\n +--hash=sha256:[0-9a-f]{64})+\n(?P<via>( +#.*\n)*)", re.M
)
REMEDY = "run 'make lock'"


def locked(file, source):
    """Return the version of each package that ``source`` asks for directly."""
    entries = ENTRY.finditer((LOCKS / file).read_text())
    return {entry["name"]: entry["version"] for entry in entries if source in entry["via"]}


def assert_satisfied(requirements, versions):
    for requirement in map(Requirement, requirements):
        version = versions.get(canonicalize_name(requirement.name))
        assert version and version in requirement.specifier, f"the lock has {version} for {requirement}: {REMEDY}"
        assert not requirement.extras, f"the lock records no extras: name the packages of {requirement} instead"


def test_lock_agrees_with_the_dependencies():
    wanted = MANIFEST["project"]["dependencies"] + MANIFEST["project"]["optional-dependencies"]["otel"]
    versions = locked("requirements.txt", "pyproject.toml")
    assert_satisfied(wanted, versions)
    assert versions.keys() == {canonicalize_name(Requirement(each).name) for each in wanted}, REMEDY


def test_lock_agrees_with_the_build_system():
    wanted = re.findall(r"^\w.*", (LOCKS / "build.in").read_text(), re.M)
    assert set(MANIFEST["build-system"]["requires"]) <= set(wanted), f"update deploy/image/build.in, and {REMEDY}"
    assert_satisfied(wanted, locked("build.txt", "build.in"))


@pytest.mark.parametrize("file", ["requirements.txt", "build.txt"])
def test_lock_has_only_exact_versions_with_hashes(file):
    text = (LOCKS / file).read_text()
    assert "://" not in text
    assert [line for line in ENTRY.sub("", text).splitlines() if not line.startswith("#")] == []


def test_image_downloads_nothing_else():
    commands = re.findall(r"^(?:RUN| +&&) .*[ /]pip .*", dockerfile(), re.M)
    assert commands
    for command in commands:
        assert "--require-hashes" in command or "--no-index" in command
        assert "pip wheel" not in command or "--no-build-isolation" in command
