"""`tenure.testing.sidecar` starts the `tenure` command wherever pipx or uv has installed it."""

import sys

import pytest
import tenure.testing


@pytest.fixture(autouse=True)
def only_the_client(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "project/bin/python"))
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("PATH", "PIPX_BIN_DIR", "UV_TOOL_BIN_DIR", "XDG_BIN_HOME"):
        monkeypatch.setenv(name, "")


@pytest.mark.process
@pytest.mark.parametrize("variable", ["PATH", "PIPX_BIN_DIR", "UV_TOOL_BIN_DIR", "XDG_BIN_HOME", None])
def test_installed_sidecar_starts_without_project_pythonpath(monkeypatch, tmp_path, variable):
    tool = tmp_path / ("tools" if variable else ".local/bin") / "tenure"
    tool.parent.mkdir(parents=True)
    tool.write_text('#!/bin/sh\necho "the tool got $1 and <$PYTHONPATH>"\n')
    tool.chmod(0o755)
    if variable:
        monkeypatch.setenv(variable, str(tool.parent))
    monkeypatch.setenv("PYTHONPATH", "/project/packages")
    monkeypatch.setattr(sys.modules["tenure.testing.sidecar"], "TRY_S", 0.05)
    with pytest.raises(RuntimeError, match="the tool got serve and <>"), tenure.testing.sidecar():
        pass


def test_a_missing_tool_is_reported_with_the_command_that_installs_it():
    with pytest.raises(RuntimeError, match="pipx install"), tenure.testing.sidecar():
        pass


def test_windows_is_pointed_to_wsl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("socket.AF_UNIX")
    with pytest.raises(RuntimeError, match="WSL 2"), tenure.testing.sidecar():
        pass
