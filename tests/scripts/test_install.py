"""`make run` and `make test` install the tested versions, or say that they cannot and install the ranges."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.check_newest import find_uv
from scripts.install import list_requirements
from scripts.source_files import ROOT

PIN = re.compile(r"^([\w-]+)==([\w.]+)(?: ; [^\\\n]+)?", re.MULTILINE)
CONSTRAINTS = (ROOT / "constraints.txt").read_text()


def test_constraints_have_only_exact_versions():
    assert "://" not in CONSTRAINTS
    assert [line for line in CONSTRAINTS.splitlines() if not (line.startswith("#") or PIN.fullmatch(line))] == []


def test_every_requirement_is_pinned_within_its_range():
    manifest = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = manifest["dependency-groups"] | manifest["project"]["optional-dependencies"]
    wanted = [*manifest["project"]["dependencies"], *manifest["build-system"]["requires"]]
    for requirement in map(Requirement, [*wanted, *list_requirements(groups, groups)]):
        pinned = [version for name, version in PIN.findall(CONSTRAINTS) if name == canonicalize_name(requirement.name)]
        assert pinned and all(each in requirement.specifier for each in pinned), f"{requirement}: run 'make lock'"


@pytest.mark.parametrize("file", ["requirements.txt", "build.txt"])
def test_image_has_the_tested_versions(file):
    locked = set(PIN.findall((ROOT / "deploy/image" / file).read_text()))
    assert locked and locked <= set(PIN.findall(CONSTRAINTS)), "run 'make lock'"


# ---- the real Makefile and installers, with a small project and a directory as the index ---------------------------

MANIFEST = """
build-system = {requires = ["builder"], build-backend = "backend", backend-path = ["."]}
project = {name = "tenure-sidecar", dynamic = ["version", "dependencies"]}
dependency-groups = {test = [{include-group = "inner"}], inner = ["pytest>=1"]}
"""
BACKEND = """
import builder, pathlib, shutil
def build_editable(directory, *_):
    pathlib.Path("built-with").write_text(builder.VERSION)
    return pathlib.Path(shutil.copy("tenure_sidecar-1-py3-none-any.whl", directory)).name
"""


def write_wheel(directory, name, version, *, tag="py3-none-any", code="", metadata="", scripts=""):
    # uv can install two versions within a second. If they had the same size, Python would reuse the first's bytecode.
    padding = "\n" * version
    with zipfile.ZipFile(directory / f"{name}-{version}-{tag}.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", f"VERSION = '{version}'\n{code}{padding}")
        for file, text in {
            "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}",
            "WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
            "entry_points.txt": f"[console_scripts]\n{scripts}",
            "RECORD": "",
        }.items():
            wheel.writestr(f"{name}-{version}.dist-info/{file}", text)


@pytest.fixture
def checkout(tmp_path):
    checkout = tmp_path / "a checkout"
    for file in ("Makefile", "scripts/install.py", "clients/python/src/tenure/version.py"):
        (checkout / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, checkout / file)
    (checkout / "pyproject.toml").write_text(MANIFEST)
    (checkout / "backend.py").write_text(BACKEND)
    code = "import library\ndef main(): print('ran with', library.VERSION)"
    write_wheel(
        checkout,
        "tenure_sidecar",
        1,
        code=code,
        metadata="Requires-Dist: library<4",
        scripts="tenure=tenure_sidecar:main",
    )
    for version in (1, 3, 4):
        write_wheel(tmp_path, "library", version)
        write_wheel(tmp_path, "builder", version)
        write_wheel(
            tmp_path, "pytest", version, code="from tenure_sidecar import main; main(); print('pytest', VERSION)"
        )
    # This version has a wheel only for an older Python. Its source must not be tried.
    write_wheel(tmp_path, "library", 2, tag="cp310-cp310-linux_x86_64")
    (tmp_path / "library-2.tar.gz").touch()
    return checkout


def pin(checkout, library):
    (checkout / "constraints.txt").write_text(f"builder==1\nlibrary=={library}\npytest==1\n")


@pytest.fixture(params=[pytest.param("pip", marks=pytest.mark.gate), pytest.param("uv", marks=pytest.mark.process)])
def uv(request, tmp_path):
    """The path of uv, or "" for pip."""
    return find_uv(tmp_path / "uv") if request.param == "uv" else ""


def make(checkout, target, uv=""):
    """Run a target. Return its exit status and output."""
    offline = {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": checkout.parent.as_uri()}
    offline |= {"UV_NO_CONFIG": "1", "UV_OFFLINE": "1", "UV_FIND_LINKS": checkout.parent.as_uri()}
    environment = {"PATH": os.environ["PATH"], "PIP_NO_CACHE_DIR": "1", "UV_NO_CACHE": "1", **offline}
    command = ["make", target, f"UV={uv}", f"PYTHON={sys.executable}"]
    done = subprocess.run(
        command, cwd=checkout, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    return done.returncode, done.stdout + done.stderr


def test_run_and_test_follow_the_constraints(checkout, uv):
    pin(checkout, library=1)
    for target, printed in (("run", "ran with 1\n"), ("test", "ran with 1\npytest 1\n")):
        status, output = make(checkout, target, uv)
        assert status == 0 and printed in output and "ranges" not in output, output
        assert (checkout / "built-with").read_text() == "1"
    assert make(checkout, "run", uv) == (0, "ran with 1\n")
    pin(checkout, library=3)
    assert "ran with 3\n" in make(checkout, "run", uv)[1]


def test_missing_wheel_falls_back_to_the_ranges(checkout, uv):
    pin(checkout, library=2)
    for target, printed in (("run", "ran with 3\n"), ("test", "ran with 3\npytest 4\n")):
        status, output = make(checkout, target, uv)
        assert status == 0 and printed in output and "library-2.tar.gz" not in output, output
        assert "library==2" in output and "Installing from the ranges" in output and "untested versions" in output


@pytest.mark.process
def test_failed_installation_is_tried_again(checkout):
    pin(checkout, library=1)
    for file in checkout.parent.glob("library-*"):
        file.unlink()
    status, output = make(checkout, "run")
    assert status != 0 and "could not be installed either" in output, output
    write_wheel(checkout.parent, "library", 1)
    assert "ran with 1\n" in make(checkout, "run")[1]
