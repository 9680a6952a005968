"""Accessors for the networking internals of a node, for tests that cannot use public names."""

import asyncio

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from casty.network.address_book import AddressBook
from casty.network.mesh import Mesh
from casty.network.routes import Routes
from casty.node.endpoint import Identity
from casty.node.node import Node


def routes_of(system: DistributedActorSystem) -> Routes:
    return parts_of(system).mesh.routes


def address_book_of(system: DistributedActorSystem) -> AddressBook:
    return parts_of(system).mesh.address_book


def mesh_of(system: DistributedActorSystem) -> Mesh:
    return parts_of(system).mesh


def identity_of(system: DistributedActorSystem) -> Identity:
    return parts_of(system).node.identity


def node_of(system: DistributedActorSystem) -> Node:
    return parts_of(system).node


def handshakes_of(system: DistributedActorSystem) -> list[asyncio.Task[None]]:
    """Return the tasks that are setting up the node's incoming connections."""
    return list(vars(mesh_of(system).listener)["_joining"].values())
