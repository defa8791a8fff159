"""Run one night against the stand-in provider, whose hours last a second. Print the report and the provider's bill."""

import argparse
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import tenure.testing

from examples.nightly import documents, stand_in

TENURE = shutil.which("tenure", path=Path(sys.executable).parent) or "tenure"


def start(stack: ExitStack, *arguments: str) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen([sys.executable, "-m", *arguments], start_new_session=True))
    stack.callback(process.kill)  # The data is discarded, so nothing needs a graceful shutdown.
    return process


def run_night(stack: ExitStack, usd: float) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    provider = stand_in.Provider(hours=time.monotonic, webhook_url=f"http://127.0.0.1:{port}")
    for name in [name for name in os.environ if name.startswith(("TENURE_", "OPENAI_"))]:
        del os.environ[name]
    address = stack.enter_context(tenure.testing.sidecar(page_listen="")).address
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    os.environ.update(stack.enter_context(stand_in.serving(provider)))
    os.environ.update(TENURE_ADDRESS=address, DOCUMENTS=f"{directory}/documents.db", POLL_S="5", BUY_FOR_S="30")
    documents.create(3_000, customers=40)

    client = stack.enter_context(tenure.connect_sync(address))
    client.set_budget("night", usd=f"{usd}/day")
    subprocess.run([TENURE, "limit", "set", "openai", "--requests", "3000", "--reason", "example"], check=True)
    processes = [start(stack, "examples.nightly.night") for _ in range(2)]
    start(stack, "uvicorn", "examples.nightly.webhook:app", "--port", str(port), "--log-level", "warning")
    while len(list(client.list_jobs("night:*"))) < 3:
        if any(each.poll() is not None for each in processes):
            sys.exit("A replica has exited. Are openai, fastapi and uvicorn installed?")
        time.sleep(0.1)

    print(f"To watch the night: tenure job ls --address {address}", flush=True)
    report = client.wait_for_result(client.trigger_job("night:start"), timeout=None)
    print("The report:", *(f"  {name}: {value}" for name, value in sorted(report.items())), sep="\n")
    print(f"The provider has billed ${provider.bill_usd:.4f} for {len(provider.batches)} batches.")
    print(f"The budget has counted ${client.get_budget('night').spent.usd:.4f} of ${usd:.4f}.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--usd", type=float, default=1.0, help="the night's budget; 0.2 is too little for all parts")
    for each in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        run_night(stack, parser.parse_args().usd)
