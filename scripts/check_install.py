"""Install Tenure outside the checkout, and work through the README's job and leader with that installation.

Arguments choose among these installations. tests/typescript/test_package.py checks the npm tarball.

* `readme`: the README's install commands as pasted, with the newest dependencies.
* `tutorial`: the same, followed by the whole tutorial instead.
* `upgrade`: the projects of the README of the last release and of 0.7.0, upgraded as the manual and the changelog say.
* `again`, `uv`: the README's commands for pip or for uv, pasted for two projects and once more for the first.
* `dist`: a rehearsal of `make release` in a clone, which lacks new files until you `git add` them. uv installs its
  wheels with the oldest dependencies, and pip and pipx install the two packages apart, from its tag at a git URL.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import tomllib
import zipfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from scripts.dist import ROOT, SUMS, find_helm, read_version
from scripts.release import CHANGELOG, parse
from scripts.releases import LATEST, RELEASES
from scripts.source_files import list_source_files
from sidecar.dev.ports import free_ports
from tests.docs.page import block, parts, split_readme
from tests.docs.reader import Reader

README = ROOT / "README.md"
TUTORIAL = ROOT / "docs/start/tutorial.md"
LIMIT_S = 120.0
# Some agent frameworks need a protobuf that is older than the sidecar's.
CONFLICTING = "protobuf<6"
# The fast tests that compare a file with the current version.
VERSION_TESTS = (
    "tests/scripts/test_release.py",
    "tests/deploy/test_manifests.py",
    "tests/deploy/chart/test_rendered.py::test_plain_manifests_match_rendered_chart",
    "tests/deploy/test_example_manifests.py",
    "tests/core/kernel/test_levels.py",
)
# Commits in the clone must work whatever the user's own settings are.
GIT_ENVIRONMENT = {"GIT_CONFIG_GLOBAL": os.devnull} | {
    f"GIT_{role}_{field}": "rehearsal" for role in ("AUTHOR", "COMMITTER") for field in ("NAME", "EMAIL")
}
USE_SIDECAR = """
import importlib.metadata, tenure, tenure.testing
owners = set(importlib.metadata.packages_distributions()["tenure"])
assert len(owners) == 1, f"{owners} overwrite each other's files"
with tenure.testing.sidecar() as sidecar, tenure.Agent("a", sidecar.address).lease("first") as lease:
    print("the client", tenure.__version__, "got fencing token", lease.token)
"""


def lowest_versions() -> list[str]:
    """Return the package's dependencies, each pinned to its lowest supported version."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return [re.sub(r"[>=]=([\w.]+).*", r"==\1", each) for each in dependencies]


def run(command: Sequence[str | Path], folder: Path, environment: Mapping[str, object] | None = None) -> str:
    variables = os.environ | {name: str(value) for name, value in (environment or {}).items()}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def verify_checksums(dist: Path) -> None:
    files = set(dist.iterdir()) - {dist / SUMS}
    actual = {f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}" for file in files}
    assert actual == set((dist / SUMS).read_text().splitlines())


async def run_first_job(project: Path, path: str) -> None:
    reader = Reader(README, project)
    reader.environment["PATH"] = f"{path}:{reader.environment['PATH']}"
    await reader.work_through(split_readme()[2])


def install(checkout: Path, commands: str, environment: Mapping[str, object]) -> tuple[Path, Path]:
    """Run the install commands in ``checkout``. Return the project and its virtual environment."""
    private = {name: checkout.parent / name for name in ("XDG_DATA_HOME", "PIPX_HOME", "PIPX_MAN_DIR", "UV_TOOL_DIR")}
    script = f'{commands}\ntest $? = 0; pwd; echo "${{VIRTUAL_ENV:?}}"'
    output = run(["bash", "-ec", script], checkout, {**private, **environment})
    project, venv = map(Path, output.splitlines()[-2:])
    return project, venv


def check(checkout: Path, commands: str, environment: Mapping[str, object], version: str = "") -> None:
    """Run the install commands in ``checkout``, delete it, and use the sidecar and the client."""
    project, venv = install(checkout, commands, environment)
    shutil.rmtree(checkout)
    path = f"{venv}/bin"
    before = set(project.iterdir())
    tenure = shutil.which("tenure", path=path)
    assert tenure, "the command is not installed"
    version = version or read_version()
    assert version in run([Path(tenure).resolve().with_name("python"), "-m", "tenure", "--version"], project)
    check_dev_cluster(Path(tenure), project)
    assert version in run([venv / "bin/python", "-c", USE_SIDECAR], project, {"PATH": project / "nothing"})
    assert set(project.iterdir()) == before, "it has left files behind"
    asyncio.run(run_first_job(project, path))
    print(f"the job and the leader have run after:\n{commands}", flush=True)


def check_dev_cluster(tenure: Path, folder: Path) -> None:
    """Check that ``tenure dev`` runs a job successfully and exits cleanly on SIGTERM."""
    dev = subprocess.Popen([tenure, "dev", "--plain"], cwd=folder, stdout=subprocess.PIPE, text=True)
    assert dev.stdout is not None
    watchdog = threading.Timer(LIMIT_S, dev.kill)
    watchdog.start()
    output = []
    for line in dev.stdout:
        output.append(line)
        if "digest due" in line and "succeeded" in line:
            dev.terminate()
    watchdog.cancel()
    assert dev.wait() == 0 and "succeeded" in "".join(output), "".join(output)


def provide_uv(home: Path) -> dict[str, str]:
    """Return the environment in which uv is on the PATH."""
    if not shutil.which("uv"):
        run([sys.executable, "-m", "pip", "install", "--target", home / "uv", "uv"], ROOT)
    return {"PATH": f"{home}/uv/bin:{os.environ['PATH']}"}


def copy_checkout(home: Path) -> Path:
    checkout = home / "checkout"
    for path in list_source_files():
        copy = checkout / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    return checkout


def check_readme(home: Path) -> None:
    check(copy_checkout(home), split_readme()[1], {})


def check_tutorial(home: Path) -> None:
    checkout = copy_checkout(home)
    project, _ = install(checkout, split_readme()[1], {})
    run(["bash", "-ec", block("start/tutorial.md", "pip install")], checkout)
    run([project / ".venv/bin/pip", "check"], project)
    shutil.rmtree(checkout)
    (port,) = free_ports(1)
    steps = [replace(step, text=step.text.replace("8025", str(port))) for step in parts(TUTORIAL)]
    asyncio.run(Reader(TUTORIAL, project).work_through(steps))
    print("the tutorial has run in the README's project", flush=True)


def check_upgrade(home: Path) -> None:
    upgrade_project(home / "a", LATEST, "source ../shop/.venv/bin/activate && pip install . && cd ../shop")
    # Its packages had other names.
    upgrade_project(home / "b", "0.7.0", block("../CHANGELOG.md", "pip uninstall") + " && rm -r .venv/tools")


def upgrade_project(home: Path, release: str, commands: str) -> None:
    old = home / "old"
    run(["git", "clone", "--shared", "--no-checkout", ROOT, old], ROOT)
    run(["git", "checkout", RELEASES[release]], old)
    install(old, next(part.text for part in parts(old / "README.md") if "pip install" in part.text), {})
    check(copy_checkout(home), commands, {})


def check_two_projects(home: Path, commands: str, environment: Mapping[str, object]) -> None:
    checkout = copy_checkout(home)
    install(checkout, commands, environment)
    second, _ = install(checkout, commands.replace("../shop", "../blog"), environment)
    check(checkout, commands, environment)
    shutil.rmtree(home / "shop")
    script = "source .venv/bin/activate; python -c 'import tenure'; tenure --version"
    assert read_version() in run(["bash", "-ec", script], second, {"PATH": os.defpath})


def check_again(home: Path) -> None:
    check_two_projects(home, split_readme()[1], {})


def check_uv(home: Path) -> None:
    commands = block("start/install.md", "uv add")
    check_two_projects(home, commands, provide_uv(home))
    (package,) = tomllib.loads((home / "blog/pyproject.toml").read_text())["project"]["dependencies"]
    assert package.startswith("tenure-sidecar @ file:"), "another installer would look for the package on an index"


def adapt(commands: str, replacements: Mapping[str, str]) -> str:
    for old, new in replacements.items():
        assert old in commands, f"the install commands no longer contain '{old}'"
        commands = commands.replace(old, new)
    return commands


def separate_commands(client: str, sidecar: str) -> str:
    """Return the manual's commands for the client alone, with these sources. They need uv, which provides pipx."""
    pipx = f'PIPX_BIN_DIR="$PWD/../agent/.venv/bin" uvx --python "{sys.executable}" pipx install --force {sidecar}'
    replacements = {"./clients/python": f"{client} '{CONFLICTING}'", "pipx install --force .": pipx}
    return adapt(block("start/install.md", "pipx"), replacements) + "\ncd ../agent && source .venv/bin/activate"


def check_git(home: Path, clone: Path, version: str) -> None:
    sidecar, client = re.findall(r'"git\+.*?"', (ROOT / "docs/start/install.md").read_text())
    empty = home / "empty"
    empty.mkdir(parents=True)
    check(
        empty, separate_commands(client, sidecar), {"URL": f"{clone.as_uri()}@v{version}"} | provide_uv(home), version
    )


def rehearse_release(clone: Path) -> str:
    """Release the next major version in a new clone, so that every copy of the version must change. Return it."""
    major, minor, patch = parse(read_version())
    version = f"{major + 1}.0.0"
    commit = run(["git", "stash", "create"], ROOT) or run(["git", "rev-parse", "HEAD"], ROOT)
    run(["git", "clone", "--shared", "--no-checkout", ROOT, clone], ROOT)
    run(["git", "checkout", "-B", "rehearsal", commit.strip()], clone)
    path = f"{os.environ['PATH']}:{Path(find_helm()).parent}"
    # Right after a real release, the changelog has no unreleased change.
    run([sys.executable, "-m", "scripts.release", "--next", f"{major}.{minor}.{patch + 1}"], clone, {"PATH": path})
    changelog = clone / CHANGELOG
    changelog.write_text(changelog.read_text().replace("(unreleased)\n", "(unreleased)\n\n* A change.\n", 1))
    run(["git", "commit", "--all", "--message", "Make a change"], clone, GIT_ENVIRONMENT)
    output = run(["make", "release", f"VERSION={version}"], clone, {"PATH": path})
    print(output, flush=True)
    run(["bash", "-ec", "\n".join(re.findall(r"^  (git .+)", output, re.M))], clone, GIT_ENVIRONMENT)
    assert not run(["git", "status", "--porcelain"], clone)
    tests = [sys.executable, "-m", "pytest", "-q", "-m", "not process", *VERSION_TESTS]
    run(tests, clone, {"PATH": path, "PYTHONPATH": f"{clone}:{clone}/clients/python/src"})
    return version


def list_wheel_contents(dist: Path) -> set[tuple[str, str]]:
    contents = set()
    for wheel in dist.glob("*.whl"):
        with zipfile.ZipFile(wheel) as archive:
            contents |= {(wheel.name, name) for name in archive.namelist()}
    return contents


def check_dist(home: Path) -> None:
    clone = home / "clone"
    version = rehearse_release(clone)
    dist = (clone / "dist").rename(home / "dist")
    verify_checksums(dist)
    run(["make", "dist", "DIST=wheels"], clone)
    assert list_wheel_contents(dist) == list_wheel_contents(clone / "dist"), "a source distribution lacks files"
    assert f"tenure:{version}" in run([find_helm(), "template", f"tenure-chart-{version}.tgz"], dist)
    run(["npm", "install", "--prefix=.", "--no-audit", f"./tenure-npm-{version}.tgz"], dist)
    assert version in run(["node", "-p", "require('tenure').Agent && require('tenure/package.json').version"], dist)
    check_git(home / "git", clone, version)
    shutil.rmtree(clone)
    check_wheels(home, dist, version)


def check_wheels(home: Path, dist: Path, version: str) -> None:
    (home / "lowest.txt").write_text("\n".join(lowest_versions()))
    environment = provide_uv(home)
    client = [
        "uv",
        "run",
        "--isolated",
        "--no-project",
        f"--python={sys.executable}",
        f"--with=./tenure-{version}-py3-none-any.whl",
    ]
    assert version in run(
        [*client, "python", "-c", "import tenure; tenure.Agent; print(tenure.__version__)"], dist, environment
    )
    uv = f"uv pip install --compile-bytecode --constraints ../lowest.txt ./tenure_sidecar-{version}-py3-none-any.whl"
    check(
        dist, adapt(split_readme()[1], {"-m venv": "-m venv --without-pip", "pip install .": uv}), environment, version
    )


def main() -> None:
    checks = {
        "readme": check_readme,
        "tutorial": check_tutorial,
        "upgrade": check_upgrade,
        "again": check_again,
        "uv": check_uv,
        "dist": check_dist,
    }
    chosen = set(sys.argv[1:] or checks)
    if unknown := chosen - set(checks):
        sys.exit(f"unknown check {min(unknown)!r}: use {', '.join(checks)}, or no argument for all")
    # The names are short, because the path of a socket has a limit.
    with tempfile.TemporaryDirectory(prefix="t-") as name, ThreadPoolExecutor(max_workers=2) as pool:
        for each in [pool.submit(checks[which], Path(name, which)) for which in chosen]:
            each.result()


if __name__ == "__main__":
    main()
