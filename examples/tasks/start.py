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

import tenure

ROOT = Path(__file__).resolve().parents[2]
APP = "examples.tasks.backend:app"
environment = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}


def start(*arguments: str, **variables: str) -> subprocess.Popen[bytes]:
    """Start Python out of Ctrl-C's reach, so that the processes stop one by one, and the sidecar last."""
    command = [sys.executable, *arguments]
    process = subprocess.Popen(command, cwd=ROOT, env=environment | variables, start_new_session=True)
    stack.callback(process.wait)
    stack.callback(process.terminate)
    return process


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000)
    port = parser.parse_args().port
    for each in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, signal.default_int_handler)
    with suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as data, ExitStack() as stack:
        with socket.create_server(("127.0.0.1", 0)) as free:
            peers = f"n1=127.0.0.1:{free.getsockname()[1]}"
        serve = f"-m sidecar serve --node-id n1 --cluster-id tasks --peers {peers} --bootstrap --insecure"
        quiet = {"TENURE_HTTP_LISTEN": "", "TENURE_PAGE_LISTEN": "", "TENURE_LOG_LEVEL": "error"}
        start(*serve.split(), "--data-dir", data, "--agent-socket", f"{data}/agent.sock", **quiet)
        agents, operators = f"unix:{data}/agent.sock", f"unix:{data}/operator.sock"
        tenure.connect_sync(agents, tenant="default", token="", connect_timeout=60).close()
        create = "-m sidecar auth token create backend --role operator --reason example --address"
        token = subprocess.check_output([sys.executable, *create.split(), operators], env=environment, text=True)
        print(f"To look behind the page: tenure job ls --address {operators}", flush=True)

        start("examples/tasks/worker.py", TENURE_ADDRESS=agents)
        web = f"-m uvicorn {APP} --port {port} --timeout-graceful-shutdown 10 --no-access-log"
        sys.exit(start(*web.split(), TENURE_ADDRESS=agents, OPERATOR_TOKEN=token).wait())
