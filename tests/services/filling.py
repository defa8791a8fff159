"""A way to fill a node's state without the cost of Raft."""

from sidecar.core import commands as c
from tests.services.work import machine


def put(cluster, command):
    state = machine(cluster)
    state.apply(state.stamp, c.Request(command=command))
