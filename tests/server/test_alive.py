"""The health check of a container finds the sidecar by the same settings, and believes what it says."""

from __future__ import annotations

import socket
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from sidecar import alive
from sidecar.config.settings import SETTINGS

SERVE = ["python", "tenure", "serve"]


@contextmanager
def answering(status: str) -> Iterator[str]:
    """The address of a server that gives one answer."""

    def serve() -> None:
        connection, _ = listener.accept()
        with connection:
            assert connection.recv(1_024).startswith(b"GET /healthz ")
            connection.sendall(f"HTTP/1.1 {status}\r\n\r\n".encode())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


@pytest.fixture(autouse=True)
def no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CONFIG", "SOCKET", "AGENT_SOCKET", "HTTP_LISTEN"):
        monkeypatch.delenv(f"TENURE_{name}", raising=False)


def test_probe_defaults_match_sidecar_defaults() -> None:
    assert SETTINGS["agent_socket"].default == alive.SOCKET
    assert SETTINGS["http_listen"].default == alive.HTTP_LISTEN


def test_probe_follows_health_endpoint_status() -> None:
    with answering("200 OK") as address:
        assert alive.is_alive([*SERVE, f"--http-listen={address}"])
    with answering("503 Service Unavailable") as address:
        assert not alive.is_alive([*SERVE, "--http-listen", address])
    with pytest.raises(OSError):
        alive.is_alive([*SERVE, "--http-listen", address])


def test_flag_overrides_variable_and_variable_overrides_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tenure.toml").write_text('http_listen = "of:1"\n')
    arguments = [*SERVE, "--config", str(tmp_path / "tenure.toml")]
    assert alive.setting("http_listen", "default:0", SERVE) == "default:0"
    assert alive.setting("http_listen", "default:0", arguments) == "of:1"
    monkeypatch.setenv("TENURE_HTTP_LISTEN", "of:2")
    assert alive.setting("http_listen", "default:0", arguments) == "of:2"
    assert alive.setting("http_listen", "default:0", [*arguments, "--http-listen", "of:3"]) == "of:3"


def test_probe_uses_agent_socket_without_http_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_HTTP_LISTEN", "")
    with tempfile.TemporaryDirectory(prefix="t-") as folder, socket.socket(socket.AF_UNIX) as listener:
        path = f"{folder}/s.sock"
        listener.bind(path)
        with pytest.raises(OSError):
            alive.is_alive([*SERVE, "--agent-socket", path])
        listener.listen()
        assert alive.is_alive([*SERVE, "--agent-socket", path])
        assert alive.is_alive([*SERVE, "--socket", path])  # of release 0.1.0
