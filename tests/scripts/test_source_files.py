"""The list of the project's files, on which the checks of its structure and its docs rest."""

import subprocess

import pytest

from scripts.source_files import ROOT, list_source_files


def test_generated_and_foreign_files_are_left_out(tmp_path):
    own = [".ci/run", ".gitignore", "a/b.py"]
    other = [".git", ".idea/a.md", "a/node_modules/b/c.md", "env/pyvenv.cfg", "env/a.py", "tenure-1.tgz"]
    for name in own + other:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert list_source_files(tmp_path) == [tmp_path / name for name in own]


@pytest.mark.gate
def test_every_file_in_git_is_listed():
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    tracked = {ROOT / name for name in names if (ROOT / name).is_file()}
    assert tracked
    assert tracked - set(list_source_files()) == set()
