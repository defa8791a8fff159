"""`make release` with fake builders, and the packages' metadata. scripts/check_install.py rehearses a real release."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib

import pytest
from tenure.version import __version__

from scripts.dist import ROOT, SUMS, VERSIONS
from scripts.release import CHANGELOG, HEADING, TOOLS, read_sources, set_version

# The text before a number that a release must leave alone.
KEEPS_ITS_NUMBER = re.compile(
    r"(\b(before|since|until|than|from|predates|releases?|before the upgrade to)[\s#/*]+"  # history
    r'|\b\d+: "'  # the table of feature levels
    r"|(==|>=|[@^~]|example\.com/[\w-]+:))\Z",  # the version of something else
    re.IGNORECASE,
)


def find_forgotten(texts, version):
    """Return the mentions of a version that a release would leave behind, although they are not history."""
    mention = re.compile(rf"{re.escape(version)}(?<![\d.].{{{len(version)}}})(?!\.?\d)", re.DOTALL)
    forgotten = []
    for name, text in texts.items():
        if version in text and name != "scripts/releases.py":
            # In a lock file, only the start describes our own package.
            rest = set_version(name, text, "X.Y.Z").partition('\n    "node_modules/')[0]
            leads = [rest[: found.start()][-60:] for found in mention.finditer(rest)]
            forgotten += [(name, lead + version) for lead in leads if not KEEPS_ITS_NUMBER.search(lead)]
    return forgotten


@pytest.mark.gate
def test_every_copy_of_the_version_is_current_and_known():
    texts = read_sources()
    assert [name for name, text in texts.items() if set_version(name, text, __version__) != text] == []
    advice = "import the version, add its file to VERSIONS in scripts/dist.py, or write 'release X.Y.Z' for history"
    assert find_forgotten(texts, __version__) == [], advice
    assert HEADING.search((ROOT / CHANGELOG).read_text())


@pytest.mark.parametrize("text", ['const VERSION = "3.2.1";', "tag: v3.2.1", "This is Tenure 3.2.1.", "3.2.1\n"])
def test_a_new_copy_of_the_version_is_found(text):
    assert find_forgotten({"new": text}, "3.2.1")


@pytest.mark.parametrize("text", ["Since 3.2.1.", '{7: "3.2.1"}', "other==3.2.1", "13.2.1", "example.com/app:3.2.1"])
def test_history_and_other_packages_keep_their_numbers(text):
    assert set_version("new", text, "4.0.0") == text
    assert not find_forgotten({"new": text}, "3.2.1")


def test_the_lock_keeps_the_versions_of_dependencies():
    name = "clients/typescript/package-lock.json"
    assert set_version(name, (ROOT / name).read_text(), "X.Y.Z").count("X.Y.Z") == 2


def read_project(directory):
    return tomllib.loads((ROOT / directory / "pyproject.toml").read_text())["project"]


@pytest.mark.parametrize("directory", [".", "clients/python", "clients/typescript", "deploy/helm/tenure"])
def test_package_has_the_licence_and_a_description_without_relative_links(directory):
    assert (ROOT / directory / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()
    readme = read_project(directory)["readme"] if (ROOT / directory / "pyproject.toml").exists() else "README.md"
    prose = re.sub(r"```.*?```", "", (ROOT / directory / readme).read_text(), flags=re.DOTALL)
    links = re.findall(r'(?:\]\(|\]: |(?:src|href)=")([^\s)"]+)', prose)
    assert [link for link in links if not link.startswith("https://")] == [], "an index cannot resolve these"


@pytest.mark.parametrize("directory", [".", "clients/python"])
def test_no_dependency_names_tenure_on_an_index(directory):
    project = read_project(directory)
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    assert [each for requirements in lists for each in requirements if each.lower().startswith("tenure")] == []


SCRIPTS = ("__init__", "dist", "release", "render_manifests", "source_files")
OLD_SECTION = "## 3.1.0 (2020-02-03)\n\n* The image is tenure:3.1.0.\n"
FAKE_TOOLS = {
    "make": "",
    "npm": '[ "$1" != pack ] || "$CP" package.json "tenure-$V.tgz"',
    "helm": '[ "$1" != package ] || "$CP" "$2/Chart.yaml" "$4/tenure-$V.tgz"',
    "python": 'for name in tenure tenure_sidecar; do : >"$name-$V.tar.gz" >"$name-$V-py3-none-any.whl"; done',
}


class Clone:
    """A small repository at the unreleased version 3.2.0. Its PATH has only git and fake builders."""

    def __init__(self, root):
        self.root = root
        self.tools = root / TOOLS / "bin"
        for name in (*VERSIONS, ".gitignore", *(f"scripts/{each}.py" for each in SCRIPTS)):
            self.write(name, set_version(name, (ROOT / name).read_text(), "3.2.0"))
        self.write(CHANGELOG, f"# Changelog\n\n## 3.2.0 (unreleased)\n\n* New.\n\n{OLD_SECTION}")
        self.write("guide.md", "Since 3.2.0, use tenure:3.2.0 or tenure_sidecar-3.2.0-*.whl.")
        for name, script in FAKE_TOOLS.items():
            self.write(self.tools / name, f'#!/bin/sh\neval "$BEFORE_EACH_TOOL"\n{script}\n')
            (self.tools / name).chmod(0o755)
        (self.tools / "git").symlink_to(shutil.which("git"))
        self.shell("git init; git config user.name a; git config user.email a; git add .; git commit -m first")

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def shell(self, script):
        return subprocess.check_output(["sh", "-ec", script], cwd=self.root, env={"PATH": os.environ["PATH"]})

    def read_files(self):
        paths = (path for path in self.root.glob("[!.]*") for path in (path, *path.rglob("*")))
        return {path.relative_to(self.root).as_posix(): path.read_text() for path in paths if path.is_file()}

    def release(self, *arguments, before_each_tool=""):
        """Return the error, or "" after a success."""
        variables = {"V": arguments[-1], "CP": shutil.which("cp"), "BEFORE_EACH_TOOL": before_each_tool}
        command = [sys.executable, "-BS", "-m", "scripts.release", *arguments]
        environment = {"PATH": self.tools, **variables}
        done = subprocess.run(command, cwd=self.root, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == bool(done.stderr) and "Traceback" not in done.stderr, done.stderr
        return done.stderr


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


@pytest.mark.process
@pytest.mark.parametrize("version", ["3.2.0", "3.2.1", "3.10.0", "4.0.0"])
def test_release_sets_the_version_and_the_date_but_commits_nothing(clone, version):
    references = clone.shell("git show-ref")
    assert clone.release(version) == ""
    files = clone.read_files()
    assert files["guide.md"] == f"Since 3.2.0, use tenure:{version} or tenure_sidecar-{version}-*.whl."
    assert {each for name, at in VERSIONS.items() for each in re.findall(at, files[name], re.MULTILINE)} == {version}
    undated = re.sub(r"\d{4}-\d\d-\d\d", "DATE", files[CHANGELOG], count=1)
    assert undated == f"# Changelog\n\n## {version} (DATE)\n\n* New.\n\n{OLD_SECTION}"
    assert files[f"dist/tenure-npm-{version}.tgz"] == files["clients/typescript/package.json"]
    assert files[f"dist/tenure-chart-{version}.tgz"] == files["deploy/helm/tenure/Chart.yaml"]
    assert len(files[f"dist/{SUMS}"].splitlines()) == 6
    assert clone.shell("git show-ref") == references


@pytest.mark.process
@pytest.mark.parametrize(
    ("version", "setup", "error"),
    [
        ("", "", "the version is missing"),
        *((each, "", "is not a version") for each in ("v4.0.0", "4.0", "4.0.0-rc1", "4.00.0", "4.0.0\n", "４.0.0")),
        ("3.1.9", "", "lower than the current version, 3.2.0"),
        ("3.1.0", "", "lists 3.1.0 as released"),
        ("4.0.0", "git tag v4.0.0", "the tag v4.0.0 exists"),
        ("4.0.0", "echo >>guide.md", "uncommitted changes, such as guide.md"),
        ("4.0.0", "echo >new.py", "uncommitted changes, such as new.py"),
        ("4.0.0", "rm -rf .git", "run this in a clone"),
        ("4.0.0", f"rm {TOOLS}/bin/git", "Install git"),
        ("4.0.0", f"rm {TOOLS}/bin/npm", "npm is not installed"),
        ("4.0.0", f"rm {TOOLS}/bin/helm", "helm is not installed"),
        ("4.0.0", f"echo >{CHANGELOG}; git commit -am second", "has no unreleased section"),
    ],
)
def test_bad_input_is_rejected_before_the_build(clone, version, setup, error):
    clone.shell(setup)
    before = clone.read_files()
    assert error in clone.release(version, before_each_tool="exit 1")
    assert clone.read_files() == before


@pytest.mark.process
@pytest.mark.parametrize("step", ["-m build", "twine check --strict", "pack --", "-- publint", "lint --strict"])
def test_failed_build_or_check_changes_nothing_and_can_be_repeated(clone, step):
    clone.write("dist/tenure-3.1.0.tar.gz", "")
    clone.write(f"dist/{SUMS}", f"{'0' * 64}  tenure-3.1.0.tar.gz\n")
    before = clone.read_files()
    assert step in clone.release("4.0.0", before_each_tool=f'case "$*" in *"{step}"*) exit 1; esac')
    assert clone.read_files() == before
    assert clone.release("4.0.0") == ""
    assert "dist/tenure-3.1.0.tar.gz" not in clone.read_files()


@pytest.mark.process
@pytest.mark.parametrize(("then", "error"), [(":", "uncommitted changes"), ("git commit -qam edit", "another commit")])
def test_edit_during_the_build_is_kept(clone, then, error):
    before = clone.read_files()
    edit = f"[ $1 != lint ] || (cd '{clone.root}'; echo edited >guide.md; {then})"
    assert error in clone.release("4.0.0", before_each_tool=edit)
    assert clone.read_files() == before | {"guide.md": "edited\n"}


@pytest.mark.process
def test_next_version_opens_one_section_for_the_following_release(clone):
    assert clone.release("3.2.0") == ""
    assert "as released" in clone.release("3.2.0")
    assert "no unreleased section" in clone.release("3.2.1")
    released = clone.read_files()[CHANGELOG]
    assert clone.release("--next", "3.2.1") == clone.release("--next", "3.3.0") == ""
    files = clone.read_files()
    assert files[CHANGELOG] == released.replace("## ", "## 3.3.0 (unreleased)\n\n## ", 1)
    assert "tenure:3.3.0" in files["guide.md"]
    assert "is empty" in clone.release("3.3.0")
    clone.write(CHANGELOG, files[CHANGELOG].replace("(unreleased)", "(unreleased)\n\n* Newer."))
    clone.shell("git commit -am second")
    assert clone.release("3.3.0") == ""
