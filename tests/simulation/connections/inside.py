"""The internals of a node that this simulation reads."""

from casty import DistributedActorSystem
from casty.cluster.system import parts_of


def seconds_until_peer_list(system: DistributedActorSystem) -> float:
    """Return the time until a node's next peer list is due. The node sends it on its first tick after that."""
    mesh = parts_of(system).mesh
    due_at = mesh._next_peer_list
    return due_at - mesh.node.loop.time()
