"""Tools for testing your handlers and leaders, with or without a real cluster.

::

    def test_report():
        ended = tenure.testing.run(report, payload={"pages": 3}, last_checkpoint="1")  # `await` it for an async handler
        assert ended.state == "succeeded"
        assert ended.checkpoints == (b"2", b"3")

With ``pytest_plugins = ["tenure.testing.plugin"]``, `cluster` and `sidecar` are the fixtures ``tenure_cluster`` and
``tenure_sidecar``. `run` starts a fake cluster if none is running. With a fake cluster, your code still uses the real
client.
"""

from tenure.testing._explore.result import Exploration, Problem
from tenure.testing._explore.search import explore
from tenure.testing._leaders import run_leader
from tenure.testing.cluster import Cluster, cluster
from tenure.testing.runs import Ended, run
from tenure.testing.sidecar import Sidecar, sidecar

__all__ = [
    "Cluster",
    "Ended",
    "Exploration",
    "Problem",
    "Sidecar",
    "cluster",
    "explore",
    "run",
    "run_leader",
    "sidecar",
]
__dir__ = __all__.copy
