"""The list of customers, and the faults to inject into their requests.

A fault is tied to the first request for one customer at one server, not to a time. Every customer needs both servers,
so every planned fault is injected, however slow the machine is.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from chaos.emails.agent import SMTP_DOMAIN

# A round injects each fault once. The plan has one round per this many customers, and at least one round.
CUSTOMERS_PER_ROUND = 50
# The recipient of the announcement, which only a fleet of Python agents sends.
EDITOR = "editor@example.net"


class Server(StrEnum):
    MODEL = "model"
    SMTP = "smtp"
    API = "mail API"


class Kind(StrEnum):
    LATE = "answers too late"
    RESET_BEFORE = "resets before it has done the work"
    RESET_AFTER = "resets after it has done the work"
    OVERLOADED = "rejects with 429 (SMTP: 451)"
    ERROR_BEFORE = "returns 500 before it has done the work"
    ERROR_AFTER = "returns 500 after it has done the work"
    KILL_AGENT = "the agent is killed"
    KILL_AGENT_LATER = "the agent is killed just after the answer"
    FREEZE_AGENT = "the agent is frozen"
    REDEPLOY_AGENT = "the agent is redeployed"
    KILL_SIDECAR = "the sidecar is killed"
    FREEZE_SIDECAR = "the sidecar is frozen"
    REDEPLOY_SIDECAR = "the sidecar is redeployed"
    NEW_RELEASE = "all agents are replaced by a release with changed code"


class Fault(NamedTuple):
    server: Server
    customer: str
    kind: Kind


SERVER_FAULTS = {
    Server.MODEL: (Kind.LATE, Kind.RESET_AFTER, Kind.OVERLOADED, Kind.ERROR_BEFORE),
    Server.SMTP: (Kind.LATE, Kind.RESET_BEFORE, Kind.RESET_AFTER, Kind.OVERLOADED),
    Server.API: (Kind.LATE, Kind.RESET_AFTER, Kind.OVERLOADED, Kind.ERROR_BEFORE, Kind.ERROR_AFTER),
}
PROCESS_FAULTS = (
    Kind.KILL_AGENT,
    Kind.KILL_AGENT_LATER,
    Kind.FREEZE_AGENT,
    Kind.REDEPLOY_AGENT,
    Kind.KILL_SIDECAR,
    Kind.FREEZE_SIDECAR,
    Kind.REDEPLOY_SIDECAR,
)
# Every fault at a server needs its own customer. In the worst case, the HTTP mail API gets all process faults in
# addition to its own faults. Only every second customer uses that API, hence the factor 2.
CUSTOMERS_MIN = 2 * (len(SERVER_FAULTS[Server.API]) + len(PROCESS_FAULTS))


@dataclass(frozen=True)
class Plan:
    customers: list[str]
    faults: list[Fault]


def customer_address(number: int) -> str:
    """Return a customer's address. Customers with odd numbers get their email by SMTP."""
    return f"customer-{number:03}@{SMTP_DOMAIN if number % 2 else 'example.net'}"


def make_plan(count: int, seed: int) -> Plan:
    rng = random.Random(seed)
    customers = [customer_address(n) for n in range(1, count + 1)]
    free = {Server.MODEL: customers[:], Server.SMTP: customers[::2], Server.API: customers[1::2]}
    faults = [Fault(Server.MODEL, free[Server.MODEL].pop(count // 2), Kind.NEW_RELEASE)]
    for candidates in free.values():
        rng.shuffle(candidates)
    # A process fault (kill, freeze or redeploy) happens during a request to one of the servers. Each round uses the
    # next server, so that a long run tests each fault with every server.
    servers = list(Server)
    offsets = {kind: rng.randrange(len(servers)) for kind in PROCESS_FAULTS}
    for number in range(max(1, count // CUSTOMERS_PER_ROUND)):
        wanted = [(server, kind) for server, kinds in SERVER_FAULTS.items() for kind in kinds]
        wanted += [(servers[(offset + number) % len(servers)], kind) for kind, offset in offsets.items()]
        faults += [Fault(server, free[server].pop(), kind) for server, kind in wanted]
    return Plan(customers, faults)
