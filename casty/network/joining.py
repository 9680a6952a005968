"""The rules that decide who gets into a cluster. Pure.

A *new member* has neither joined a cluster nor voted to form one. It cannot know whether it is a founder, a
late addition, or an old member that has lost its disk.

1. Without TLS, a node accepts only the hosts that it knows (`host_refusal`, spec HELLO-19).
2. A new member joins only a cluster that its seeds lead to (`NewMember.refusal`, spec HELLO-20).
3. A new member forms no cluster while one may exist already (`NewMember.why_not_form`, spec FORM-16).

The first two refuse only incoming connections, because a node dials only where its seeds have led it.
"""

from collections.abc import Collection, Container
from ipaddress import ip_address
from typing import NamedTuple

from casty.base._protocol import MEMBERS_MAX
from casty.errors import ProtocolError
from casty.node.address import Address
from casty.node.options import is_loopback
from casty.raft.types import ClusterId
from casty.wire.messages import Hello


def normalized_host(host: str) -> str:
    """Return the one spelling of an IP address, without a zone or an IPv4 mapping. A name is unchanged."""
    try:
        ip = ip_address(host.partition("%")[0])
    except ValueError:
        return host
    return str(getattr(ip, "ipv4_mapped", None) or ip)


def host_refusal(host: str, hello: Hello, *, is_known_server: bool, has_cluster: bool) -> ProtocolError | None:
    """Return why a node without TLS refuses a hello from an unknown IP address, or None if it accepts it.

    `is_known_server` says whether the hello has the node id and the storage id of a member, which may return
    at any address. `has_cluster` says whether the node belongs to a cluster, or is connected to one.
    """
    is_member = hello.member and not hello.light
    may_be_founder = not has_cluster and not ip_address(host).is_global
    if is_member and (is_known_server or may_be_founder):
        return None
    text = (
        f"{host} is not the host of a seed or a node of this cluster, which has no TLS; "
        f"{'add that host to the seeds of its nodes, ' if is_member else ''}set up TLS, or, if you trust the "
        "whole network, give its nodes insecure=True (CASTY_INSECURE=1)"
    )
    if not has_cluster and not is_member:
        text += "; if a founder will run on that host, start it first"
    return ProtocolError("UNKNOWN_HOST", "HELLO-19", text)


def is_own_seed(seed: Address, hosts: Collection[str], listen: Address) -> bool:
    """Return whether a seed that resolves to `hosts` means the node itself, although a dial cannot show it.

    Debian resolves a machine's own name to loopback, where a node on another interface does not listen.
    """
    is_local = bool(hosts) and all(map(is_loopback, hosts))
    return is_local and seed.port == listen.port and not is_loopback(listen.host)


class MetMember(NamedTuple):
    """A member of an existing cluster that a new member has met."""

    node_id: str
    address: str


class NewMember(NamedTuple):
    """The settings of a new member, and what it remembers across restarts."""

    join_only: bool = False
    replaces_lost_disks: bool = False
    is_in_memory: bool = False
    met: frozenset[MetMember] = frozenset()
    """The members that show that a cluster exists.

    They never expire. Otherwise, founders that have lost their disks would form a second cluster as soon as
    the other members had been down for long enough.
    """

    def refusal(
        self, node_id: str, hello: Hello, *, reached: Container[ClusterId | None], has_seeds: bool
    ) -> ProtocolError | None:
        """Return why the new member `node_id` refuses a node that has dialed it, or None if it accepts it.

        `reached` holds the clusters that its open connections lead to.
        """
        theirs = hello.cluster_id or hello.client_of
        if theirs is None or theirs in reached or self.join_only:
            return None
        # A member without seeds can only wait to be dialed. In memory, it cannot know that it has run before.
        if not has_seeds and (self.replaces_lost_disks or (self.is_in_memory and hello.volatile)):
            return None
        text = (
            f"the new node {node_id} is dialed by {hello.node_id} from a cluster that its seeds do not lead "
            "to; to join that cluster, restart the new node with join_only=True (--join-only); to form a new "
            "one, give its nodes another cluster name"
        )
        return ProtocolError("UNKNOWN_CLUSTER", "HELLO-20", text)

    def after_meeting(self, hello: Hello, address: str, *, is_accepted: bool) -> NewMember:
        """Return what is remembered after a hello from the node at `address`.

        A member replaces whichever one had its node id or its address, so one that returns empty is forgotten.
        """
        if not hello.member or (hello.cluster_id is None and not is_accepted):
            return self  # a non-member, or another new member, may have outlived the cluster that it names
        met = {each for each in self.met if each.node_id != hello.node_id and each.address != address}
        if hello.cluster_id is not None and len(met) < MEMBERS_MAX:
            met.add(MetMember(hello.node_id, address))
        return self._replace(met=frozenset(met))

    def why_not_form(self, silent_seeds: Collection[Address]) -> str | None:
        """Return why a cluster formed now might be a second one, or None if the member may help to form it.

        `silent_seeds` are the seeds that have not answered since the member started.
        """
        if self.join_only:
            return None  # it has no expected size, so it never forms a cluster
        if self.met:
            return (
                f"it has met {', '.join(sorted(each.node_id for each in self.met))} of an existing cluster; to "
                "join that cluster, restart this node with join_only=True (--join-only); to form a new one, "
                "restart its nodes with another cluster name or, if the old one is gone for good, with empty "
                "directories"
            )
        if silent_seeds:
            return (
                f"it has not connected to its seed {', '.join(map(str, silent_seeds))}, which may belong to an "
                "existing cluster; start that node; if it is this node, set advertise to that address; if no "
                "cluster exists yet, you may remove it from the seeds"
            )
        return None
