"""Install the checkout into the running Python's environment, in editable mode and with the tested versions.

The Makefile runs this before anything is installed, so it needs only the standard library.
"""

from __future__ import annotations

import argparse
import os
import platform
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

# A pin without a wheel should fail at once, and not after an attempt to compile it. The exceptions are pure Python.
ONLY_WHEELS = ["--only-binary=:all:", "--no-binary=tenure-sidecar", "--no-binary=pysyncobj", "--no-binary=yattag"]


def list_requirements(groups: Mapping[str, list[str | dict[str, str]]], names: Iterable[str]) -> Iterator[str]:
    """Yield the requirements of dependency groups. The pip that comes with Python 3.11 has no `--group`."""
    for name in names:
        for entry in groups[name]:
            yield from [entry] if isinstance(entry, str) else list_requirements(groups, [entry["include-group"]])


def install(requirements: list[str], constraints: str | None, uv: str) -> bool:
    """Run uv, or pip if ``uv`` is empty. Return whether it succeeded."""
    if uv:
        command = [uv, "pip", "install", "--compile-bytecode", f"--python={sys.executable}"]
        variables = ["UV_CONSTRAINT", "UV_BUILD_CONSTRAINT"]
    else:
        command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--prefer-binary"]
        variables = ["PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT"]
    environment = dict(os.environ)
    if constraints:
        command += ONLY_WHEELS
        # Only variables pin the build tools in every release of pip. Spaces separate their files.
        environment |= {name: f"{os.environ.get(name, '')} {constraints}".strip() for name in variables}
    return subprocess.run([*command, "--editable=.", *requirements], env=environment, check=False).returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("groups", nargs="*", help="dependency groups of pyproject.toml")
    parser.add_argument("--constraints", required=True, help="the file with the tested versions")
    parser.add_argument("--uv", default="", help="install with this uv instead of pip")
    options = parser.parse_args()
    groups = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]
    requirements = list(list_requirements(groups, options.groups))
    if install(requirements, options.constraints, options.uv):
        return
    # pip reports a missing wheel and an unreachable index alike, so the second attempt tells them apart.
    print(
        f"\nThe tested versions in {options.constraints} could not be installed on Python {platform.python_version()}"
        " (see above).\nInstalling from the ranges in pyproject.toml instead.\n",
        file=sys.stderr,
    )
    if not install(requirements, None, options.uv):
        sys.exit(
            "The ranges could not be installed either. Check the connection to the package index, "
            "or delete .venv and choose an older Python with PYTHON=python3.11."
        )
    print(
        "\nWarning: these dependencies have untested versions. To try the tested ones again, delete .venv. "
        "PYTHON=python3.11 chooses another Python.\n",
        file=sys.stderr,
    )


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
