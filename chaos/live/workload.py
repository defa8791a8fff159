"""The workload settings of a scenario: the request rate, the number of clients, and the mix of operations."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

Weight = Annotated[float, Meta(ge=0, le=1_000)]
Count = Annotated[int, Meta(ge=0, le=10_000)]
AtLeastOne = Annotated[int, Meta(ge=1, le=10_000)]
Rate = Annotated[float, Meta(gt=0, le=100_000)]


class Mix(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The relative weights of the client activities. Each activity consists of one to four operations."""

    leases: Weight = 4  # acquire, hold, check, release
    records: Weight = 4  # begin, complete or fail
    looks: Weight = 2  # linearizable reads of leases and records
    stale_looks: Weight = 1  # local reads, which may return stale data
    switches: Weight = 0.2  # set, clear, read


class Workload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An open-loop load, plus scheduled jobs that run alongside it."""

    # The number of operations to start per second, across all processes. Slow responses do not lower this rate.
    rate_per_s: Rate = 200
    # The rate rises linearly to this value over `ramp_ms`. The value 0 keeps the rate constant.
    ramp_to_per_s: Annotated[float, Meta(ge=0, le=100_000)] = 0
    ramp_ms: Annotated[int, Meta(ge=100, le=600_000)] = 15_000
    arrivals: Literal["poisson", "even"] = "poisson"

    # The number of agent processes per node.
    processes: AtLeastOne = 1
    # The number of clients per process, and the number of client library sessions that they share. Each client sends
    # one request at a time.
    clients: AtLeastOne = 400
    sessions: AtLeastOne = 4
    # The number of additional clients per process that use plain unary gRPC calls. Each has its own session.
    plain_clients: Count = 4
    # The number of operations per process that can wait for a free client. Further operations are dropped and counted.
    backlog_max: AtLeastOne = 1_000

    ttl_ms: Annotated[int, Meta(ge=500, le=600_000)] = 3_000
    disconnect_grace_ms: Annotated[int, Meta(ge=0, le=600_000)] = 500
    timeout_ms: Annotated[int, Meta(ge=50, le=60_000)] = 5_000
    # The longest time that a client holds a lease, and the longest time that an acquire waits in the queue.
    hold_ms: Annotated[int, Meta(ge=0, le=60_000)] = 200
    wait_ms: Annotated[int, Meta(ge=1, le=60_000)] = 1_000

    # The longest time that a process holds the "post". The post is one extra lease that all processes compete for, as
    # replicas do in a leader election. The value 0 disables this lease.
    post_ms: Annotated[int, Meta(ge=0, le=600_000)] = 5_000

    mix: Mix = Mix()
    # The number of contended lease names, the number of mostly free lease names, and the fraction of requests that use
    # a contended name.
    contended_names: AtLeastOne = 6
    quiet_names: AtLeastOne = 300
    contended_share: Annotated[float, Meta(ge=0, le=1)] = 0.3
    # The number of new idempotency keys per second. Clients use each key for about `keys_ms`.
    keys_per_s: Rate = 20
    keys_ms: Annotated[int, Meta(ge=100, le=60_000)] = 2_000

    # The scheduled jobs: how many there are, and the interval between their occurrences. Each occurrence writes its
    # effect in several parts. The last two fields set the number of parts and the duration of each part.
    jobs: Annotated[int, Meta(ge=0, le=100)] = 2
    job_every_ms: Annotated[int, Meta(ge=1_000, le=600_000)] = 1_000
    job_parts: Annotated[int, Meta(ge=2, le=100)] = 4
    job_part_ms: Annotated[int, Meta(ge=0, le=60_000)] = 50
    # The size of the checkpoint that is saved after each part. Every node keeps it in memory.
    checkpoint_bytes: Annotated[int, Meta(ge=1, le=900_000)] = 1

    def __post_init__(self) -> None:
        if self.disconnect_grace_ms > self.ttl_ms:
            raise ValueError(
                f"disconnect_grace_ms is {self.disconnect_grace_ms}: it must be at most ttl_ms, {self.ttl_ms}"
            )
        if not any(msgspec.structs.astuple(self.mix)):
            raise ValueError("mix has only zeros: at least one weight must be positive")

    def validate(self) -> Workload:
        """Return a validated copy. Raise ``msgspec.ValidationError`` if a value is out of range."""
        return msgspec.convert(msgspec.to_builtins(self), Workload)


def arrivals(workload: Workload, processes: int, rng: random.Random) -> Iterator[float]:
    """Yield the start times of one process's operations forever, in seconds. ``processes`` share the rate equally."""
    now = 0.0
    step = 1.0
    growth = (workload.ramp_to_per_s or workload.rate_per_s) - workload.rate_per_s
    while True:
        rate = workload.rate_per_s + growth * min(now * 1_000 / workload.ramp_ms, 1.0)
        if workload.arrivals == "poisson":
            step = rng.expovariate(1.0)
        now += step * processes / rate
        yield now
