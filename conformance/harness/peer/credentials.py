"""Loads the test certificates of `conformance/certificates` for peers and nodes."""

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).resolve().parents[2] / "certificates"


def environment(name: str, *, check_node_id: bool = False) -> dict[str, str]:
    """Return the environment variables that make a node use the test certificate `name` (LAUNCH-7)."""
    own = str(FOLDER / f"{name}.pem")
    files = {"CF_TLS_CERT": own, "CF_TLS_KEY": own, "CF_TLS_CA": str(FOLDER / "authority.pem")}
    return files | ({"CF_TLS_CHECK_NODE_ID": "1"} if check_node_id else {})


def certificate(name: str) -> bytes:
    """Return the test certificate `name` in DER form, as it appears in a TLS handshake."""
    pem = (FOLDER / f"{name}.pem").read_text(encoding="ascii")
    return ssl.PEM_cert_to_DER_cert(pem[: pem.index(ssl.PEM_FOOTER)] + ssl.PEM_FOOTER)


@dataclass(frozen=True, slots=True)
class Credentials:
    """The TLS configuration of a simulated peer, which presents the test certificate `name`, if any.

    Nodes that the peer dials must present a certificate from the test authority. Nodes that dial the peer may
    omit theirs.
    """

    name: str | None

    def dialling(self) -> ssl.SSLContext:
        """Return a client context for connections that the peer opens to the node."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # a node may listen on any loopback address
        self._load(context)
        return context

    def listening(self) -> ssl.SSLContext:
        """Return a server context for connections that the node opens to the peer."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = ssl.CERT_OPTIONAL
        self._load(context)
        return context

    def _load(self, context: ssl.SSLContext) -> None:
        context.load_verify_locations(FOLDER / "authority.pem")
        if self.name is not None:
            context.load_cert_chain(FOLDER / f"{self.name}.pem")
