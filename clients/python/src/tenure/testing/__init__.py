"""Tools for testing your handlers and leaders, with or without a real cluster.

::

    def test_report():
        ended = tenure.testing.run(report, payload={"pages": 3}, last_checkpoint="1")  # `await` it for an async handler
        assert ended.state == "succeeded"
        assert ended.checkpoints == (b"2", b"3")

* `run` runs a handler as if its job were due. It starts a fake cluster if none is running.
* `explore` interrupts a handler at every possible point, and reports duplicated, lost and partial effects, and
  avoidable holds.
* `run_leader` runs a leader's function for one term, and then takes its lease away.
* `cluster` starts a fake cluster in this process, for code that uses leases or idempotency keys. Your code uses the
  real client; only the sidecar is fake.
* `sidecar` starts a real sidecar.

With ``pytest_plugins = ["tenure.testing.plugin"]``, the last two are available as the fixtures ``tenure_cluster`` and
``tenure_sidecar``.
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
