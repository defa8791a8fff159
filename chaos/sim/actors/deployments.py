"""Creates the agents that run the real client, with the forwarders or relays through which they reach the voters."""

from __future__ import annotations

from chaos.sim.actors.busy import BlockingClient, HoldingClient, ReconnectingClient, SlowClient
from chaos.sim.actors.careless import CarelessClient
from chaos.sim.actors.clients import Client
from chaos.sim.actors.standbys import Standby
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.api import TENANTS
from chaos.sim.nodes.relays import RelayHost
from chaos.sim.nodes.second_cluster import start_second_cluster
from chaos.sim.world.forwarders import Forwarder
from chaos.sim.world.routes import Routes
from chaos.sim.world.world import World

_KINDS: dict[str, type[Client]] = {
    "careful": Client,
    "careless": CarelessClient,
    "blocking": BlockingClient,
    "slow": SlowClient,
    "holding": HoldingClient,
    "reconnecting": ReconnectingClient,
    "standby": Standby,
}


def deploy_clients(world: World, checker: HistoryChecker) -> list[Client]:
    routes = Routes(world)
    kind = _KINDS[world.shape.program_kind]
    if world.shape.second_cluster:
        routes.second_cluster = start_second_cluster(world)
    clients = []
    for number in range(world.shape.programs):
        tenant = TENANTS[number % 3 == 2]
        clients.append(kind(routes, checker, f"p{number + 1}", tenant, _add_route(routes, number, tenant)))
    return clients


def _add_route(routes: Routes, number: int, tenant: str) -> list[str]:
    """Start the forwarder or relay of an agent, if it has one, and return the addresses that the agent dials."""
    world = routes.world
    if world.shape.route == "relay":
        # Every fourth agent shares the first relay, as the processes of one pod do.
        name = f"r{number % 3 + 1}"
        if name not in routes.listeners:
            routes.listeners[name] = RelayHost(routes, name, tenant)
        return [f"unix:/{name}"]
    voters = list(world.hosts)
    first = world.between(0, len(voters) - 1)
    over_tcp = world.chance(500)
    if world.shape.route == "forwarder":
        name = f"f{number + 1}"
        routes.listeners[name] = Forwarder(world, name, world.hosts[voters[first]])
        return [f"{name}:7000" if over_tcp else f"unix:/{name}"]
    return [f"{each}:7000" for each in voters[first:] + voters[:first]] if over_tcp else [f"unix:/{voters[first]}"]
