"""Decides whether new TLS files may replace those in use, and whose expiry dates matter. Pure."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from casty.network.roles import MEMBER
from casty.network.x509 import Caller, Certificate


class Trial(NamedTuple):
    """The result of trying a process's certificate against its own CA file."""

    chain: list[Certificate]
    """The verified chain or, if no handshake succeeded, the result of `presumed_chain`."""
    failures: Mapping[str, str]
    """OpenSSL's reason for each side, "client" or "server", on which the certificate was rejected."""


def presumed_chain(own: list[Certificate], trusted: Collection[Certificate]) -> list[Certificate]:
    """Extend a chain that could not be verified, such as an expired one, with the CAs that it names."""
    chain = list(own)
    while issuers := [each for each in trusted if each.subject == chain[-1].issuer and each not in chain]:
        if chain[-1].subject == chain[-1].issuer:
            break
        chain.append(max(issuers, key=_expiry))
    return chain


def first_to_expire(chain: list[Certificate], trusted: Collection[Certificate]) -> dict[str, Certificate]:
    """Return a process's certificate ("node"), and the first of its CAs to expire ("authority")."""

    def latest_issue(authority: Certificate) -> Certificate:
        # If the CA file has several certificates for one CA, OpenSSL moves on to the next when one expires.
        same = (
            each for each in trusted if (each.subject, each.key_hash) == (authority.subject, authority.key_hash)
        )
        return max(same, key=_expiry, default=authority)

    authorities = [latest_issue(each) for each in chain[1:]]
    if chain[-1] not in trusted:  # a client of a separate CA also depends on the CA of the members
        authorities.append(max(trusted, key=_expiry))
    return {"node": chain[0], "authority": min(authorities or chain, key=_expiry)}


def renewal_problem(
    old: Trial, new: Trial, revoked: frozenset[str], now: float, *, is_node: bool, node_id: str | None = None
) -> str | None:
    """Return why the new files would not work where the old ones do, or None if they may replace them.

    A failure that the old files share proves nothing. For example, a client's certificate may come from a CA
    that only the members trust. `node_id` is the node's id, if its peers check that against its certificate.
    """
    before, after = Caller.of(old.chain), Caller.of(new.chain)
    if before.expires < now or not before.key_hashes.isdisjoint(revoked):
        return None  # there is nothing to lose
    if new.chain[0].expires < now:
        return "it has expired"
    if new.chain[0].begins > now:
        return "it is not valid yet"
    if not after.key_hashes.isdisjoint(revoked):
        return "it has been revoked"
    for side, reason in new.failures.items():
        if side not in old.failures:
            return f"it is rejected as a {side}'s certificate: {reason}"
    if is_node and before.role is MEMBER and after.role is not MEMBER:
        return f"it has the role {after.role} instead of member"
    if is_node and after.scope is not None:
        return "it is limited to some actors, and so can serve only a client"
    is_member = after.role is MEMBER
    if node_id is not None and not before.node_id_problem(node_id, member=is_member):
        return (
            after.node_id_problem(node_id, member=is_member) and f"it does not permit the node id {node_id!r}"
        )
    return None


def _expiry(certificate: Certificate) -> float:
    return certificate.expires
