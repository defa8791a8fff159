"""Every documented command that starts the sidecar's image keeps its data in a named volume."""

import re

import pytest

from scripts.source_files import list_source_files

COMMAND = re.compile(r"\b(?:docker|podman) (?:container )?(?:run|create) (?:\\\n|[^\n`])*")
IMAGE = re.compile(r"(?<!--name) (?:[\w.-]+/)*tenure(?::[\w.$-]+)?(?:\s|$)")
VOLUME = re.compile(r"(?:-v|--volume)[ =][\w/.-]+:/var/lib/tenure[\s:]")


def find_sidecars(text):
    return [command for command in COMMAND.findall(text) if IMAGE.search(command)]


def test_container_commands_name_a_data_volume():
    files = [path for path in list_source_files() if path.suffix in (".md", ".yaml") or "Dockerfile" in path.name]
    found = [(path.name, command) for path in files for command in find_sidecars(path.read_text())]
    assert {"Dockerfile", "README.md", "one-machine.md"} <= {name for name, _ in found}
    assert not [(name, command) for name, command in found if not VOLUME.search(command)]


@pytest.mark.parametrize("words", ["tenure", "-v /var/lib/tenure tenure:1 serve", "-v s:/run/tenure \\\n# tenure"])
def test_missing_volume_is_found(words):
    (command,) = find_sidecars(f"docker run {words}")
    assert not VOLUME.search(command)
