"""Prepare a release: set the version, date the changelog, and build and check the packages. `make release` runs this.

The packages are built in a copy of the last commit. The checkout and dist/ change only after every check has passed.
Nothing is committed, tagged, pushed or published.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from scripts import dist
from scripts.dist import ROOT, run
from scripts.render_manifests import TEMPLATES, render_manifest
from scripts.source_files import list_source_files

CHANGELOG = "CHANGELOG.md"
# pip, npm and Helm all spell these versions alike, and the feature levels can compare them.
VERSION = r"\.".join([r"(?:0|[1-9][0-9]{0,8})"] * 3)
HEADING = re.compile(rf"^## ({VERSION})\b(.*)$", re.M)
# The name of an image or of a package's file, in a manifest or a command.
VERSIONED_NAME = rf"tenure(?:[-_][a-z]+)*[-:]({VERSION})"
TOOLS = ".venv/release"
PUBLINT = "publint@0.3.25"
NEXT_STEPS = """
{version} is prepared. Nothing was committed, tagged or published. Review 'git diff', and then run:

  git commit --all --message 'Release {version}'
  git tag --annotate v{version} --message 'Tenure {version}'

docs/contribute/releasing.md continues with publishing. To start again instead, run 'git restore .'."""


class ReleaseError(Exception):
    """The release cannot be prepared. The message has the cause and the remedy."""


def parse(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).rstrip()


def read_sources() -> dict[str, str]:
    """Return the texts that can carry the current version. Tests import it, and the changelog is history."""
    texts = {}
    for path in list_source_files():
        name = path.relative_to(ROOT).as_posix()
        if name != CHANGELOG and not name.startswith("tests/") and not path.is_symlink():
            with contextlib.suppress(UnicodeDecodeError):
                texts[name] = path.read_bytes().decode()
    return texts


def set_version(name: str, text: str, version: str) -> str:
    """Return a file's text with another current version. Sentences about a release keep their number."""
    for pattern in filter(None, (dist.VERSIONS.get(name), VERSIONED_NAME)):
        text = re.sub(pattern, lambda found: found[0].replace(found[1], version), text, flags=re.M)
    return text


def is_unreleased(heading: re.Match[str]) -> bool:
    return heading[2].strip().lower() == "(unreleased)"


def check_version(version: str, changelog: str) -> None:
    current = dist.read_version()
    if not re.fullmatch(VERSION, version):
        problem = f"{version[:40]!r} is not a version" if version else "the version is missing"
        raise ReleaseError(f"{problem}. Give three numbers, as in 'make release VERSION={current}'")
    released = [heading[1] for heading in HEADING.finditer(changelog) if not is_unreleased(heading)]
    if version in released:
        raise ReleaseError(
            f"{CHANGELOG} lists {version} as released. Choose a higher version, "
            "or run 'make dist' to build the checkout as it is"
        )
    highest = max([current, *released], key=parse)
    if parse(version) < parse(highest):
        raise ReleaseError(f"{version} is lower than the current version, {highest}. Choose a higher one")


def date_section(changelog: str, version: str) -> str:
    top = HEADING.search(changelog)
    if not top or not is_unreleased(top):
        raise ReleaseError(f"{CHANGELOG} has no unreleased section. Add '## {version} (unreleased)' above the others")
    if not changelog[top.end() :].partition("\n## ")[0].strip():
        raise ReleaseError(f"the unreleased section of {CHANGELOG} is empty. List the changes there")
    return HEADING.sub(f"## {version} ({datetime.now(UTC).date()})", changelog, count=1)


def open_section(changelog: str, version: str) -> str:
    heading = f"## {version} (unreleased)"
    return HEADING.sub(lambda top: heading if is_unreleased(top) else f"{heading}\n\n{top[0]}", changelog, count=1)


def plan_edits(version: str, changelog: str) -> dict[str, str]:
    """Return the new text of each file that changes."""
    edits = {name: new for name, old in read_sources().items() if (new := set_version(name, old, version)) != old}
    # Replacing the number is not enough here, because a Job's name has a hash of its image.
    for file in TEMPLATES:
        if (name := f"deploy/kubernetes/{file}") in edits:
            edits[name] = render_manifest(file, f"--set=image.tag={version}", helm=dist.find_helm())
    return edits | {CHANGELOG: changelog}


def write_edits(edits: dict[str, str], root: Path) -> None:
    for name, text in edits.items():
        (root / name).write_bytes(text.encode())


def read_clean_commit() -> str:
    if not shutil.which("git") or not (ROOT / ".git").exists():
        raise ReleaseError("a release is built from a commit. Install git, and run this in a clone")
    if changes := git("status", "--porcelain", "--untracked-files=normal").splitlines():
        raise ReleaseError(
            f"the checkout has uncommitted changes, such as {changes[0][3:]}. "
            "Commit them, or run 'git stash --include-untracked'"
        )
    return git("rev-parse", "HEAD")


def build_checked_packages(source: Path, work: Path, version: str) -> list[Path]:
    run("make", "--silent", f"{TOOLS}/.installed")
    python = ROOT / TOOLS / "bin/python"
    for project in (source, source / "clients/python"):
        # This builds the wheel from the source distribution, which shows that the latter is complete.
        run(python, "-m", "build", "--quiet", "--outdir", work, project, folder=work)
    endings = ("-py3-none-any.whl", ".tar.gz")
    files = [work / f"{name}-{version}{ending}" for name in dist.PYTHON_PACKAGES for ending in endings]
    run(python, "-m", "twine", "check", "--strict", *(file.name for file in files), folder=work)
    (tarball,) = dist.build_npm(work, version, source)
    run("npm", "exec", "--yes", "--", PUBLINT, "run", "--strict", tarball.name, folder=work)
    (chart,) = dist.build_chart(work, version, source)
    run(dist.find_helm(), "lint", "--strict", chart.name, folder=work)
    return [*files, tarball, chart]


def prepare(version: str, changelog: str) -> None:
    dated = date_section(changelog, version)
    commit = read_clean_commit()
    if git("tag", "--list", f"v{version}"):
        raise ReleaseError(f"the tag v{version} exists, so that version is released. Choose a higher one")
    dist.require_npm()
    dist.find_helm()
    dist.previous_files(ROOT / "dist")  # fail before the build
    tracked = git("ls-files", "-z").split("\0")
    edits = {name: text for name, text in plan_edits(version, dated).items() if name in tracked}
    with tempfile.TemporaryDirectory() as work:
        source = Path(work, "source")
        git("checkout-index", "--all", f"--prefix={source}/")
        write_edits(edits, source)
        files = build_checked_packages(source, Path(work), version)
        if read_clean_commit() != commit:
            raise ReleaseError("the checkout moved to another commit during the build. Run the command again")
        dist.replace_previous(files, ROOT / "dist")
    write_edits(edits, ROOT)
    print("updated", ", ".join(edits))
    print(NEXT_STEPS.format(version=version))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", help="X.Y.Z")
    parser.add_argument("--next", action="store_true", help="only set the version, and mark it as unreleased")
    options = parser.parse_args()
    changelog = (ROOT / CHANGELOG).read_text(encoding="utf-8")
    try:
        check_version(options.version, changelog)
        if options.next:
            edits = plan_edits(options.version, open_section(changelog, options.version))
            write_edits(edits, ROOT)
            print("updated", ", ".join(edits))
        else:
            prepare(options.version, changelog)
    except (ReleaseError, dist.UnavailableError) as error:
        sys.exit(f"{error}. Nothing was changed.")
    except subprocess.CalledProcessError as error:
        sys.exit(f"'{shlex.join(error.cmd)}' failed. Fix the error above, and try again. Nothing was changed.")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
