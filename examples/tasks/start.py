"""Start a sidecar with temporary data, the worker and the backend. Ctrl-C stops them."""

import argparse
import os
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

import tenure

ROOT = Path(__file__).resolve().parents[2]
APP = "examples.tasks.backend:app"
environment = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}


def start(*arguments: str, log: IO[str] | None = None, **variables: str) -> subprocess.Popen[bytes]:
    """Start Python out of Ctrl-C's reach, so that the processes stop one by one, and the sidecar last."""
    command = [sys.executable, *arguments]
    process = subprocess.Popen(command, cwd=ROOT, env=environment | variables, stderr=log, start_new_session=True)
    stack.callback(process.wait)
    stack.callback(process.terminate)
    return process


def print_errors(log: IO[str]) -> None:
    """Print the sidecar's log without the audit line that it has for each change."""
    log.seek(0)
    sys.stderr.writelines(line for line in log if "tenure.audit" not in line)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000)
    port = parser.parse_args().port
    for each in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, signal.default_int_handler)
    with suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as data, ExitStack() as stack:
        with socket.create_server(("127.0.0.1", 0)) as raft, socket.create_server(("127.0.0.1", 0)) as page:
            peers = f"n1=127.0.0.1:{raft.getsockname()[1]}"
            dashboard = f"127.0.0.1:{page.getsockname()[1]}"
        serve = f"-m sidecar serve --node-id n1 --cluster-id tasks --peers {peers} --bootstrap --insecure"
        settings = {"TENURE_HTTP_LISTEN": "", "TENURE_PAGE_LISTEN": dashboard, "TENURE_LOG_LEVEL": "error"}
        log = stack.enter_context(Path(data, "sidecar.log").open("a+"))
        stack.callback(print_errors, log)
        start(*serve.split(), "--data-dir", data, "--agent-socket", f"{data}/agent.sock", log=log, **settings)
        agents, operators = f"unix:{data}/agent.sock", f"unix:{data}/operator.sock"
        tenure.connect_sync(agents, tenant="default", token="", connect_timeout=60).close()
        create = "-m sidecar auth token create backend --role operator --reason example --address"
        token = subprocess.check_output([sys.executable, *create.split(), operators], env=environment, text=True)
        print(f"To look behind the page: http://{dashboard} or tenure job ls --address {operators}", flush=True)

        start("examples/tasks/worker.py", TENURE_ADDRESS=agents)
        web = f"-m uvicorn {APP} --port {port} --timeout-graceful-shutdown 10 --no-access-log"
        sys.exit(start(*web.split(), TENURE_ADDRESS=agents, OPERATOR_TOKEN=token).wait())
