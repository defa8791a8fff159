"""Replicas of an application as real processes, and a server that counts their requests.

The fixtures ``replicas`` and ``receiver`` provide both::

    replicas.write("app.py", SOURCE)  # It reads TENURE_ADDRESS and RECEIVER from its environment.
    receiver.block("/email")
    first = replicas.python("app.py", DATABASE_URL=database)
    receiver.wait_for("/email")
    first.kill()
    receiver.release("/email")
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.waiting import wait_until

TIMEOUT_S = 60


class Replica:
    """One process, in a process group with its children."""

    def __init__(self, command: list[str], log: Path, environment: dict[str, str]) -> None:
        self._log = log
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.process = subprocess.Popen(command, cwd=log.parent, env=environment, start_new_session=True, **streams)

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, text: str, times: int = 1) -> None:
        """Wait until the process has printed ``text``."""
        wait_until(lambda: self.output.count(text) >= times or self.process.poll() is not None, TIMEOUT_S, text)
        assert self.output.count(text) >= times, f"the replica exited before it printed {text!r}"

    def terminate(self) -> None:
        """Send SIGTERM, as a deploy does, without waiting for the exit."""
        self.process.terminate()

    def wait(self) -> int:
        return self.process.wait(TIMEOUT_S)

    def kill(self) -> None:
        if self.process.returncode is None:  # Otherwise its id may belong to another process by now.
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.wait()


class Replicas:
    """Starts processes in one directory. Keyword arguments are environment variables."""

    def __init__(self, directory: Path, **environment: str) -> None:
        self.directory = directory
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
        self.environment = {**inherited, "PYTHONUNBUFFERED": "1", "no_proxy": "*", **environment}
        self._started: list[Replica] = []

    def write(self, name: str, source: str) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(source))

    def start(self, *command: str | Path, **environment: str) -> Replica:
        log = self.directory / f"replica-{len(self._started)}.log"
        self._started.append(Replica(list(map(str, command)), log, self.environment | environment))
        return self._started[-1]

    def python(self, *arguments: str | Path, **environment: str) -> Replica:
        return self.start(sys.executable, *arguments, **environment)

    def close(self) -> None:
        """Kill all replicas, and print their output, which pytest shows after a failure."""
        for replica in self._started:
            replica.kill()
            print(f"---- {replica.process.args}\n{replica.output}")


class Receiver(ThreadingHTTPServer):
    """Records each GET and POST, and answers with the number of requests for its path so far."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, str]] = []  # (path, body)
        self.statuses: dict[str, int] = {}  # by path, where it is not 200
        self._blocked: set[str] = set()
        self._changed = threading.Condition()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def bodies(self, path: str) -> list[str]:
        return [body for each, body in self.requests if each == path]

    def count(self, path: str) -> int:
        return len(self.bodies(path))

    def wait_for(self, path: str, times: int = 1) -> None:
        wait_until(lambda: self.count(path) >= times, TIMEOUT_S, f"{times} requests for {path}")

    def block(self, path: str) -> None:
        """Record the requests for ``path``, but delay their responses until `release`."""
        self._blocked.add(path)

    def release(self, *paths: str) -> None:
        with self._changed:
            self._blocked.difference_update(paths)
            self._changed.notify_all()

    def receive(self, path: str, body: str) -> int:
        with self._changed:
            self.requests.append((path, body))
            number = self.count(path)
            self._changed.wait_for(lambda: path not in self._blocked)
        return number

    def close(self) -> None:
        self.release(*self._blocked)
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        answer = str(self.server.receive(self.path, body)).encode()
        with suppress(ConnectionError):  # The replica was killed.
            self.send_response(self.server.statuses.get(self.path, 200))
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

    def do_GET(self) -> None:
        self.do_POST()

    def log_message(self, *_: object) -> None:
        pass
