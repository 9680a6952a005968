"""`TLS`, the option for encrypted connections in which both nodes show certificates, and its SSL contexts."""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from casty.base import platform
from casty.base.arguments import checked_flag
from casty.base.platform import absolute
from casty.network.x509 import Caller, Certificate, read_pem


@dataclass(frozen=True, slots=True)
class TLS:
    """The certificate files of a node. Each side demands a certificate of the other.

    `cert` and `key` are this node's PEM files. `cert` may hold the whole chain, and the key must not be
    encrypted. `ca` is the PEM file of the authority that signs all nodes' certificates.
    Each certificate has a role: member, administrator or client. `casty certificates` makes them.

    `check_hostname` demands that the certificate of a dialed node has the dialed host's name. It is off by
    default, because nodes are often known by IP address only. `check_node_id` demands that the certificate has
    the node id (spec HELLO-9).

    Relative paths start at the working directory of this call. Raises TypeError and ValueError for an invalid
    path or flag.
    """

    cert: str | os.PathLike[str]
    key: str | os.PathLike[str]
    ca: str | os.PathLike[str]
    check_hostname: bool = False
    check_node_id: bool = False

    def __post_init__(self) -> None:
        checked_flag("check_hostname", self.check_hostname)
        checked_flag("check_node_id", self.check_node_id)
        for name in ("cert", "key", "ca"):
            object.__setattr__(self, name, absolute(getattr(self, name), name))

    def server_context(self) -> ssl.SSLContext:
        """The context for accepted connections. Raises ssl.SSLError, which names the file, if one cannot be
        used."""
        return self._context(ssl.PROTOCOL_TLS_SERVER)

    def client_context(self) -> ssl.SSLContext:
        """The context for dialed connections. Raises ssl.SSLError like `server_context`."""
        context = self._context(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = self.check_hostname
        return context

    def _context(self, protocol: int) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        if protocol == ssl.PROTOCOL_TLS_CLIENT:
            context.check_hostname = False
        else:
            context.num_tickets = 0  # a resumed session has no chain of certificates
            context.options |= ssl.OP_NO_TICKET
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(self.cert, self.key, password=_no_password)
        except (OSError, ssl.SSLError) as error:
            msg = f"cannot use certificate {self.cert} with key {self.key}: {error}"
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, msg) from error
        try:
            context.load_verify_locations(self.ca)
        except (OSError, ssl.SSLError) as error:
            msg = f"cannot use certificate authority {self.ca}: {error}"
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, msg) from error
        return context


def _no_password() -> str:
    """Refuses an encrypted key. OpenSSL would ask for the password at the terminal, and block the event
    loop."""
    raise OSError("the key is encrypted; store it without a password")


def certificate_names(certificate: dict[str, Any] | None) -> set[str]:
    """The names in a peer's certificate: its common name and every alternative name."""
    fields = certificate or {}
    names = {value for group in fields.get("subject", ()) for kind, value in group if kind == "commonName"}
    return names | {value for _, value in fields.get("subjectAltName", ())}


SETTLED_AFTER = 2.0
"""Seconds after which every change of a file shows in its times. Younger files are read each time."""

WARNING_DAYS = 14
WARNING_SHARE = 0.25
"""The warning begins so many days before the expiry, but only in this last part of the lifetime. Tools such as
cert-manager renew when a third is left."""
DAY_SECONDS = 86_400


def _expiry(certificate: Certificate) -> float:
    return certificate.expires


class _Contexts(NamedTuple):
    server: ssl.SSLContext
    client: ssl.SSLContext
    own: list[Certificate]
    trusted: dict[bytes, Certificate]


class Certificates:
    """The contexts for new connections. `note` gets the text of each change, and whether it is a problem.

    An operator renews certificates by replacing files one after the other. So the files are checked before each
    connection, and read again if they have changed. If they cannot be used, the last usable ones stay.
    """

    def __init__(self, tls: TLS, note: Callable[[str, bool], None]) -> None:
        """Raises ssl.SSLError, which names the file, if one cannot be used."""
        self._tls = tls
        self._report = note
        self._fingerprint: object = None
        """The identities, sizes and times of the files when they were read."""
        self._is_settled = False
        """Whether any later change of the files changes that fingerprint."""
        self._is_broken = False
        self._warned: str | None = None
        self._in_use = self._read()

    def for_accepting(self) -> ssl.SSLContext:
        return self._latest().server

    def for_dialing(self) -> ssl.SSLContext:
        return self._latest().client

    @property
    def name(self) -> str:
        """The common name of the own certificate."""
        return self._in_use.own[0].name

    @property
    def own(self) -> Caller:
        """This process, as its peers see it."""
        return Caller.of(self._in_use.own)

    def _first_to_expire(self) -> dict[str, Certificate]:
        """The own certificate ("node"), and the one of its "authority" that ends its chain first."""
        _, _, own, trusted = self._in_use
        signers = [each for each in trusted.values() if each.subject == own[-1].issuer]
        root = max(signers or trusted.values(), key=_expiry)
        return {"node": own[0], "authority": min([root, *own[1:]], key=_expiry)}

    @property
    def expires(self) -> dict[str, float]:
        """When the own certificate ("node") and its "authority" expire, in seconds since 1970."""
        return {which: each.expires for which, each in self._first_to_expire().items()}

    @property
    def warns(self) -> dict[str, float]:
        """When the warning for each of them begins."""
        return {
            which: each.expires - min(WARNING_DAYS * DAY_SECONDS, WARNING_SHARE * (each.expires - each.begins))
            for which, each in self._first_to_expire().items()
        }

    @property
    def warning(self) -> str | None:
        """What expires soon; None if nothing does."""
        now, expires = platform.current().time(), self.expires
        if not (due := [which for which, time in self.warns.items() if time < now]):
            return None
        which = min(reversed(due), key=expires.__getitem__)
        end = expires[which]
        days = (end - now) / DAY_SECONDS
        what = "a TLS certificate that" if which == "node" else "a TLS certificate whose authority"
        when = f"expires in less than {int(days) + 1} d" if days > 0 else "has expired"
        date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(end))
        return f"has {what} {when} ({date})"

    def check(self) -> None:
        """Reads the files if they have changed, and warns once a day before the expiry. Call it regularly."""
        self._latest()
        before, self._warned = self._warned, self.warning
        if self._warned not in (before, None):
            self._report(f"{self._warned}: renew it", True)

    def distrust(self, caller: Caller | None) -> str | None:
        """Why a connection with this peer must end; None if it may stay (spec HELLO-16)."""
        if caller is not None and caller.authority not in self._in_use.trusted:
            return f"the authority of its certificate {caller.name!r} is no longer trusted"
        if caller is not None and caller.expires < platform.current().time():
            return f"its certificate {caller.name!r} has expired"
        return None

    def _latest(self) -> _Contexts:
        before, was_broken = self._fingerprint, self._is_broken
        try:
            if not self._is_settled or self._stat_files()[0] != before:
                self._in_use = self._read()
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            self._is_settled, self._is_broken = False, True
            self._report(
                f"keeps its current TLS certificate, because the new one cannot be used: {error}", True
            )
        else:
            self._is_broken = False
            if was_broken or self._fingerprint != before:
                self._report(f"now uses the changed TLS certificate in {self._tls.cert}", False)
        return self._in_use

    def _read(self) -> _Contexts:
        started = time.time()
        fingerprint, changed = self._stat_files()
        server, client = self._tls.server_context(), self._tls.client_context()
        own, trusted = (read_pem(Path(path).read_bytes()) for path in (self._tls.cert, self._tls.ca))
        if not own or not trusted:
            raise ssl.SSLError(
                ssl.SSL_ERROR_SSL, f"{self._tls.ca if own else self._tls.cert} has no certificate"
            )
        contexts = _Contexts(server, client, own, {each.signed: each for each in trusted})
        self._fingerprint = fingerprint
        self._is_settled = fingerprint is not None and abs(started - changed) >= SETTLED_AFTER
        return contexts

    def _stat_files(self) -> tuple[object, float]:
        """The fingerprint of the files now (None if one is missing), and the time of the last change."""
        try:
            found = [os.stat(path) for path in (self._tls.cert, self._tls.key, self._tls.ca)]
        except OSError:
            return None, 0.0
        fingerprint = [(f.st_dev, f.st_ino, f.st_size, f.st_mtime_ns, f.st_ctime_ns) for f in found]
        return fingerprint, max(max(f.st_mtime, f.st_ctime) for f in found)
