"""Packages that a serving process must not import, because each would stay in every sidecar's memory."""

import re
import subprocess
import sys

import pytest

from bench.clusters import Tenure
from sidecar.dev.state_dir import StateDir

pytestmark = pytest.mark.process

# By a module inside, where the package is asked for in vain: Python lists those attempts, too.
HEAVY = {"pydantic", "cryptography.hazmat", "click", "rich", "yaml", "opentelemetry", "tenure._api.client"}
UNUSED = {"http.server", "urllib.request", "email", "importlib.metadata", "tempfile", "difflib", "statistics"}


async def test_serving_sidecar_imports_no_heavy_package(tmp_path):
    folder = StateDir(tmp_path / "data")
    folder.open(keep=False)
    cluster = Tenure(folder, 1, settings={"PYTHONPROFILEIMPORTTIME": "1", "TENURE_PAGE_LISTEN": "127.0.0.1:0"})
    try:
        await cluster.start()
        await cluster.wait_until_healthy()
        imported = set(re.findall(r"^import time:.*\| +(\S+)$", folder.log("n1").read_text(), re.MULTILINE))
    finally:
        await cluster.stop()
        folder.close(keep=False)
    assert {"pysyncobj", "sidecar.tls.contexts"} <= imported
    assert imported & (HEAVY | UNUSED) == set()


def test_stubbed_modules_load_for_real_on_later_use():
    program = (
        "import sys, sidecar.cli.serve as serve, types\n"
        "sys.modules['sidecar.relay.process'] = types.SimpleNamespace(run=lambda loaded: 0)\n"
        "serve.load_settings = lambda *_: types.SimpleNamespace(settings=types.SimpleNamespace(join=['voter:1']))\n"
        "serve.serve([])\n"
        "import urllib.request, prometheus_client\n"
        "print(urllib.request.Request('http://localhost/a').selector, prometheus_client.generate_latest()[:6])\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == "/a b'# HELP'\n"
