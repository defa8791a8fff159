"""What a serving process must not import: each package would stay in the memory of every sidecar."""

import re

from bench.clusters import Tenure
from sidecar.dev.folder import Folder

# By a module inside, where the package is asked for in vain: Python lists those attempts, too.
HEAVY = {"pydantic", "cryptography.hazmat", "click", "rich", "yaml", "opentelemetry", "tenure.client"}


async def test_a_sidecar_that_has_served_with_certificates_has_no_heavy_package(tmp_path):
    folder = Folder(tmp_path / "data")
    folder.open(keep=False)
    cluster = Tenure(folder, 1, settings={"PYTHONPROFILEIMPORTTIME": "1", "TENURE_PAGE_LISTEN": "127.0.0.1:0"})
    try:
        await cluster.start()
        await cluster.whole()
        imported = set(re.findall(r"^import time:.*\| +(\S+)$", folder.log("n1").read_text(), re.MULTILINE))
    finally:
        await cluster.stop()
        folder.close(keep=False)
    assert {"pysyncobj", "sidecar.tls"} <= imported
    assert not imported & HEAVY
