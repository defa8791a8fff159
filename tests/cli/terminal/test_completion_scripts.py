"""Installing shell completion."""

from sidecar.cli.terminal.completion_scripts import Shell, install


def test_installation_keeps_the_startup_file(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    before = b"\n# caf\xe9\r\nalias l=ls"
    (tmp_path / ".bashrc").write_bytes(before)
    install(Shell.BASH)
    install(Shell.BASH)
    assert (tmp_path / ".bashrc").read_bytes() == before + b"\nsource ~/.bash_completions/tenure.sh\n"
