"""Network addresses of nodes, and parsing them from text. Pure."""

import re
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final, NamedTuple, cast

from casty.base.arguments import checked_text, shown_value

HOST_BYTES_MAX = 253
"""The longest name that DNS allows."""

CLI_ADDRESS: Final = "127.0.0.1:1"
"""The placeholder address that every CLI command advertises, so that nodes do not redial each finished one."""

_PORT: Final = re.compile("[0-9]{1,5}")


class Address(NamedTuple):
    """A host (name, IPv4 or IPv6 without brackets) and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        if ":" in self.host:
            return f"[{self.host}]:{self.port}"
        return f"{self.host}:{self.port}"

    @property
    def is_name(self) -> bool:
        """Whether the host is a DNS name rather than an IP address."""
        try:
            ip_address(self.host)
        except ValueError:
            return True
        return False

    @property
    def is_wildcard(self) -> bool:
        """Whether the host stands for all interfaces, such as 0.0.0.0, which other nodes cannot dial."""
        try:
            return ip_address(self.host).is_unspecified
        except ValueError:
            return self.host == ""


def parse_address(text: str) -> Address:
    """Parse ``host:port`` or ``[v6]:port``. Raise ValueError if the text is not a valid address."""
    if "://" in text:
        msg = f"an address must be host:port, without a scheme such as http://, not {text!r:.80}"
        raise ValueError(msg)
    host, _, port = text.rpartition(":")
    if not _PORT.fullmatch(port) or not 0 < int(port) < 65536:
        msg = f"an address must be host:port or [v6]:port with a port from 1 to 65535, not {text!r:.80}"
        raise ValueError(msg)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        if Address(host, 0).is_name:
            msg = f"an address must be host:port or [v6]:port, not {text!r:.80}"
        else:
            msg = f"an IPv6 address needs brackets: write [{host}]:{port}, not {text!r:.80}"
        raise ValueError(msg)
    if not host or any(c in "[]" or c.isspace() or not c.isprintable() for c in host):
        msg = f"an address needs a host before the port, not {text!r:.80}"
        raise ValueError(msg)
    if len(host.encode()) > HOST_BYTES_MAX:
        msg = f"a host must be at most {HOST_BYTES_MAX} bytes, not {len(host.encode()):,}: {text!r:.80}"
        raise ValueError(msg)
    return Address(host, int(port))


def parse_seeds(seeds: Iterable[str | Address]) -> tuple[Address, ...]:
    """Parse the argument `seeds`, whose items are texts or addresses such as another node's `listen`.

    Raises:
        TypeError: `seeds` is not a collection of those.
        ValueError: An item is not a valid address.
    """
    given = cast("object", seeds)
    if isinstance(given, str | bytes | Address) or not isinstance(given, Iterable):
        msg = f"seeds must be a collection of addresses, not {shown_value(given)}"
        raise TypeError(msg)
    return tuple(map(_parse_seed, seeds))


def _parse_seed(seed: str | Address) -> Address:
    if not isinstance(seed, Address):
        return parse_address(checked_text("each of seeds", seed))
    if seed.port == 0:
        msg = f"the seed {seed} has no port yet; start that node before you read its `listen`"
        raise ValueError(msg)
    return parse_address(str(seed))


def http_address(text: str) -> Address:
    """Parse `HOST:PORT`, or a bare `PORT` on the loopback interface. Raise ValueError if it is invalid."""
    whole = f"127.0.0.1:{text}" if text.isdecimal() else text
    if whole.endswith(":0"):
        # `parse_address` rejects port 0, which here means "pick a free port".
        return parse_address(f"{whole[:-1]}1")._replace(port=0)
    return parse_address(whole)
