"""Import every module, and try the client and a sidecar, on the newest Python that conda-forge has.

If a dependency has no wheel for that Python yet, the previous Python is used, and the result reports the fallback.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
EXTRAS = "otel,postgres,prices,redis,temporal"
# A fallback to the oldest supported Python would test nothing new.
OLDEST_MINOR = 11
TIMEOUT_S = 300


class MissingWheels(Exception):
    """The dependencies cannot be installed from wheels. The message is the installer's explanation."""


def create_python(prefix: Path, wanted: str) -> Path:
    if shutil.which("micromamba") is None:
        sys.exit("micromamba is not on PATH. Install it, or run: make test-newest-python NEWEST=--python=PATH")
    command = ["micromamba", "create", "--quiet", "--yes", f"--prefix={prefix}", "--channel=conda-forge", wanted]
    subprocess.run(command, check=True, timeout=TIMEOUT_S)
    return prefix / "bin" / "python"


def read_version(python: Path) -> str:
    return subprocess.check_output([python, "--version"], text=True, timeout=TIMEOUT_S).split()[1]


def find_uv(directory: Path) -> Path:
    """Return uv, and install it if necessary. It is several times as fast as pip."""
    if found := shutil.which("uv"):
        return Path(found)
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "uv"]
    subprocess.run([*command, f"--target={directory}"], check=True, timeout=TIMEOUT_S)
    return directory / "bin" / "uv"


def install(uv: Path, python: Path, environment: Path) -> None:
    subprocess.run([uv, "venv", "--quiet", "--clear", f"--python={python}", environment], check=True, timeout=TIMEOUT_S)
    # These two are pure Python, and come as source.
    wheels = ["--only-binary=:all:", "--no-binary=pysyncobj", "--no-binary=tenure-sidecar"]
    options = ["--quiet", f"--python={environment}/bin/python", "--reinstall-package=tenure-sidecar", *wheels]
    command = [str(uv), "pip", "install", *options, f"{ROOT}[{EXTRAS}]", "pytest"]  # the client has a plugin for pytest
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    if done.returncode and "wheel" in done.stderr and "No solution found" in done.stderr:
        raise MissingWheels(done.stderr)
    if done.returncode:
        sys.exit(done.stderr)


def install_newest(directory: Path, chosen: Path | None) -> str:
    """Install Tenure into ``directory``/environment. Return the Python version, and any fallback, for the result."""
    uv = find_uv(directory / "uv")
    python = chosen or create_python(directory / "newest", f"python>=3.{OLDEST_MINOR + 1}")
    newest = read_version(python)
    try:
        install(uv, python, directory / "environment")
        return f"Python {newest}"
    except MissingWheels as missing:
        print(missing, flush=True)
    previous = int(newest.split(".")[1]) - 1
    if chosen is None and previous > OLDEST_MINOR:
        python = create_python(directory / "previous", f"python=3.{previous}")
        try:
            install(uv, python, directory / "environment")
            return f"Python {read_version(python)}. FALLBACK: {newest} was NOT tested, because wheels are missing"
        except MissingWheels as missing:
            print(missing, flush=True)
    sys.exit(f"nothing was tested: a dependency has no wheel for Python {newest}, and no fallback could be installed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", type=Path, help="use this interpreter instead of conda-forge's newest")
    parser.add_argument("--notes", type=Path, help="append the result to this file")
    parser.add_argument("--installed", action="store_true", help="test the running interpreter's installation")
    options = parser.parse_args()
    if options.installed:
        exercise_installation()
        return
    with tempfile.TemporaryDirectory() as directory:
        tested = install_newest(Path(directory), options.python)
        print("with", tested, flush=True)
        programs = f"{directory}/environment/bin"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "TENURE_"))}
        environment = inherited | {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONWARNINGS": "error"}
        command = [f"{programs}/python", __file__, "--installed"]
        subprocess.run(command, cwd=directory, env=environment, check=True, timeout=TIMEOUT_S)
    if options.notes is not None:
        with options.notes.open("a") as notes:
            print(f"\nthe newest Python: passed with {tested}", file=notes)


# ---- the test that runs with the newest Python ---------------------------------------------------------------------


def import_all(package: str) -> int:
    """Import each module of a package, and return their number. Files are listed, so that none can be overlooked."""
    directory = Path(importlib.import_module(package).__path__[0])
    files = [path.relative_to(directory.parent).with_suffix("") for path in sorted(directory.rglob("*.py"))]
    # The packaged examples are programs that import each other as ``examples``.
    # The adapters import frameworks that need not support this Python yet. `make test-frameworks` covers them.
    files = [path for path in files if path.parts[1] not in ("packaged", "frameworks")]
    names = [".".join(path.parts).removesuffix(".__init__") for path in files]
    for name in names:
        importlib.import_module(name)
    return len(names)


def exercise_installation() -> None:
    from tenure.testing import sidecar

    print(import_all("tenure") + import_all("sidecar"), "modules were imported", flush=True)
    exercise_client = importlib.import_module("check_lowest").exercise_client
    with sidecar() as running:
        asyncio.run(exercise_client(running.address))
        for command in (["status"], ["job", "ls"], ["explain", "digest"]):
            words = ["tenure", *command, f"--address={running.address}"]
            subprocess.run(words, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S)
    print("the sidecar, the client and the command line work")


if __name__ == "__main__":
    main()
