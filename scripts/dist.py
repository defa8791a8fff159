"""Build the release files into dist/, with their checksums. `make dist` runs this.

A part whose tools are missing is left out, unless it was requested by name. Each build replaces the files that the
previous one listed in SHA256SUMS, and keeps all other files.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SUMS = "SHA256SUMS"
SUMS_LINE = re.compile(r"[0-9a-f]{64}  (tenure(?:_sidecar|-npm|-chart|-image)?-\d[\w.+-]*\.(?:whl|tgz|tar|tar\.gz))")
# The files that declare the version.
VERSIONS = {
    "clients/python/src/tenure/version.py": r'^__version__ = "(.+)"',
    "clients/typescript/package.json": r'^  "version": "(.+)"',
    "clients/typescript/package-lock.json": r'^(?:\{|    "": \{)\s+"name": .+\s+"version": "(.+)"',
    "deploy/helm/tenure/Chart.yaml": r'^(?:version|appVersion): "?([^"\s]+)',
}
PYTHON_PACKAGES = ("tenure", "tenure_sidecar")
# With its dependencies and peers, these packages compile the TypeScript client.
NPM_BUILD_TOOLS = ("typescript", "@types/node")
LEFTOVERS = shutil.ignore_patterns("build", "dist", "node_modules", "__pycache__", "*.egg-info", "*.tgz")


class UnavailableError(Exception):
    """This machine lacks something that a part needs."""


def read_version() -> str:
    found = [(name, each) for name, at in VERSIONS.items() for each in re.findall(at, (ROOT / name).read_text(), re.M)]
    if len({version for _, version in found}) != 1:
        sys.exit("the versions differ; make them equal:" + "".join(f"\n  {name}: {each}" for name, each in found))
    return str(found[0][1])


def run(*command: str | Path, folder: Path = ROOT) -> None:
    subprocess.run(list(map(str, command)), cwd=folder, stdout=sys.stderr, check=True)


def probe(*command: str) -> str:
    """Run a command silently. Return why it failed, or "" if it succeeded."""
    if not shutil.which(command[0]):
        return f"{command[0]} is not installed"
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    return f"'{shlex.join(command)}' failed ({' '.join(done.stderr.split())})" if done.returncode else ""


def build_wheels(work: Path, version: str) -> list[Path]:
    # Build the client from a copy, because setuptools would pack the files that an earlier build left in the source.
    for source in (ROOT, shutil.copytree(ROOT / "clients/python", work / "python", ignore=LEFTOVERS)):
        if shutil.which("uv"):  # An environment that uv created has no pip.
            run("uv", "build", "--quiet", "--wheel", "--python", sys.executable, "--out-dir", work, source)
        else:
            run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", work, source)
    return [work / f"{name}-{version}-py3-none-any.whl" for name in PYTHON_PACKAGES]


def install_npm_build_tools(source: Path) -> None:
    """Install the locked packages that the build needs, without the far larger ones for tests, lint and stubs."""
    file = source / "package.json"
    original = file.read_bytes()
    manifest = json.loads(original)
    needed = (*NPM_BUILD_TOOLS, *manifest["peerDependencies"])
    file.write_text(
        json.dumps(manifest | {"devDependencies": {name: manifest["devDependencies"][name] for name in needed}})
    )
    run("npm", "ci", "--include=dev", "--prefer-offline", "--no-audit", "--no-fund", folder=source)
    file.write_bytes(original)


def require_npm() -> None:
    if not shutil.which("npm"):
        raise UnavailableError("npm is not installed. Install Node 20 or later")


def build_npm(work: Path, version: str, root: Path = ROOT) -> list[Path]:
    require_npm()
    # Pack a copy, because packing rebuilds the client's dist/, which running tests may use.
    source = shutil.copytree(root / "clients/typescript", work / "typescript", ignore=LEFTOVERS)
    install_npm_build_tools(source)
    run("npm", "pack", "--loglevel=error", folder=source)
    # npm and Helm would give their files the same name.
    return [(source / f"tenure-{version}.tgz").rename(work / f"tenure-npm-{version}.tgz")]


def find_helm() -> str:
    if helm := shutil.which("helm") or shutil.which("helm", path=ROOT / ".venv/helm/bin"):
        return helm
    raise UnavailableError("helm is not installed. Install Helm, or run '.ci/install helm', which needs micromamba")


def build_chart(work: Path, version: str, root: Path = ROOT) -> list[Path]:
    run(find_helm(), "package", "deploy/helm/tenure", "--destination", work, folder=root)
    return [(work / f"tenure-{version}.tgz").rename(work / f"tenure-chart-{version}.tgz")]


def find_builder() -> str:
    problems = []
    for builder in ("docker", "podman", "buildah"):
        if not (problem := probe(builder, "info")):
            return builder
        problems.append(problem)
    raise UnavailableError(f"it needs a working docker, podman or buildah: {'; '.join(problems)}")


def build_image(work: Path, version: str, base: str | None, build_base: str | None) -> list[Path]:
    builder = find_builder()
    tag = f"tenure:{version}"
    archive = work / f"tenure-image-{version}.tar"
    base = base or str(re.findall(r"^ARG BASE=(.+)", (ROOT / "Dockerfile").read_text(), re.M)[0])
    for image in {base, build_base or base}:
        if probe(builder, "inspect", "--type=image", image) and (problem := probe(builder, "pull", image)):
            raise UnavailableError(f"{problem}. Set BASE to a Debian-like image with Python 3.11 or later")
    options = (f"--build-arg=BASE={base}", f"--build-arg=BUILD_BASE={build_base or base}", ".")
    if builder == "docker":
        run(builder, "build", f"--tag={tag}", *options)
        run(builder, "save", "--output", archive, tag)
    else:
        # The default format drops the health check.
        run(builder, "build", "--format=docker", f"--iidfile={work / 'id'}", *options)
        run(builder, "push", (work / "id").read_text().strip(), f"docker-archive:{archive}:{tag}")
    return [archive]


def previous_files(out: Path) -> list[Path]:
    """Return the files of the previous build. Exit if the checksum file belongs to something else."""
    if not (out / SUMS).exists():
        return []
    lines = [SUMS_LINE.fullmatch(line) for line in (out / SUMS).read_text(errors="replace").splitlines()]
    if not all(lines):
        sys.exit(f"{out / SUMS} lists files that 'make dist' does not build. Move it elsewhere; nothing was changed")
    return [*(out / line[1] for line in lines if line), out / SUMS]


def remove_previous(out: Path) -> None:
    for file in previous_files(out):
        file.unlink(missing_ok=True)


def replace_previous(files: list[Path], out: Path) -> None:
    sums = "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    out.mkdir(parents=True, exist_ok=True)
    remove_previous(out)
    (out / SUMS).write_text(sums)  # first, so that the next build cleans up after an interrupted one
    for file in files:
        shutil.move(file, out / file.name)
    built = {SUMS, *(file.name for file in files)}
    for file in sorted(out.iterdir()):
        print("built" if file.name in built else "kept, but not part of this build:", os.path.relpath(file))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help="wheels, npm, chart or image (default: all that can be built here)")
    parser.add_argument("--out", type=Path, default=ROOT / "dist")
    parser.add_argument("--base", help="the Dockerfile's BASE")
    parser.add_argument("--build-base", help="the Dockerfile's BUILD_BASE")
    parser.add_argument("--clean", action="store_true", help="only remove the files of the previous build")
    options = parser.parse_args()
    builders: dict[str, Callable[[Path, str], list[Path]]] = {
        "wheels": build_wheels,
        "npm": build_npm,
        "chart": build_chart,
        "image": lambda work, version: build_image(work, version, options.base, options.build_base),
    }
    if unknown := set(options.parts) - builders.keys():
        parser.error(f"unknown part {min(unknown)!r}: choose from {', '.join(builders)}")
    if options.clean:
        remove_previous(options.out)
        return
    previous_files(options.out)  # fail before the build
    version = read_version()
    files = []
    failed = False
    left_out = {part: "it was not requested" for part in builders if options.parts and part not in options.parts}
    with tempfile.TemporaryDirectory() as work:
        for part in [part for part in builders if part not in left_out]:
            print(f"building {part} {version}", flush=True)
            try:
                files += builders[part](Path(work), version)
            except UnavailableError as error:
                left_out[part] = str(error)
                failed = failed or part in options.parts
            except subprocess.CalledProcessError as error:
                left_out[part] = f"'{shlex.join(error.cmd)}' failed; its output is above"
                failed = True
        if files:
            replace_previous(files, options.out)
    for part, reason in left_out.items():
        print(f"left out {part}: {reason}")
    sys.exit(int(failed))


if __name__ == "__main__":
    main()
