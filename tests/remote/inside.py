"""The internals of `casty.remote`, for tests that cannot use public names."""

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from casty.remote.messaging import RemoteMessaging


def messaging_of(system: DistributedActorSystem) -> RemoteMessaging:
    return parts_of(system).remote
