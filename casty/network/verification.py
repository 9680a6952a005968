"""Asks OpenSSL what it makes of a certificate: a peer's, or this process's own in a handshake in memory."""

import ssl
from contextlib import suppress

from casty.network.x509 import Certificate, read_der

_ROUNDS = 4
"""Enough round trips for any TLS handshake, including one in which the server asks for another key share."""


def verified_chain(end: ssl.SSLObject) -> list[Certificate]:
    """Return the chain of the other end, from its own certificate to the trusted CA.

    The chain of a resumed session is empty. Raise ValueError or IndexError if a certificate is malformed.
    """
    chain: list[bytes] = [] if end.session_reused else end.get_verified_chain()
    return [read_der(each) for each in chain]


def verify_own(server: ssl.SSLContext, client: ssl.SSLContext, *, as_server: bool) -> list[Certificate]:
    """Connect two contexts in memory, and return the verified chain of the server or of the client.

    The other direction is not verified, because a client's certificate need not be valid for a server. The
    contexts must not be in use yet: their settings are changed during the call.

    Raises:
        ssl.SSLError: The handshake failed.
    """
    presenter = server if as_server else client
    mode, check_hostname = presenter.verify_mode, client.check_hostname
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        client.check_hostname = False
        presenter.verify_mode = ssl.CERT_NONE
        dialing = client.wrap_bio(to_client, to_server)
        accepting = server.wrap_bio(to_server, to_client, server_side=True)
        unfinished = [dialing, accepting]
        for end in [dialing, accepting] * _ROUNDS:
            if end in unfinished:
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
                    unfinished.remove(end)
    finally:
        # Without this, the contexts would go on to accept any peer.
        presenter.verify_mode = mode
        client.check_hostname = check_hostname
    if unfinished:
        raise ssl.SSLError(ssl.SSL_ERROR_SSL, "the handshake did not finish")
    return verified_chain(dialing if as_server else accepting)
