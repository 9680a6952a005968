"""Reassembles IP packets from their fragments, in bounded memory."""

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

UNFINISHED_MAX: Final = 256
"""The maximum number of incomplete packets to buffer. Beyond it, the oldest is dropped."""
PARTS_MAX: Final = 1024
"""The maximum number of fragments per packet. Only a link with an MTU of 68 bytes could need more."""
PACKET_BYTES_MAX: Final = 65_535


@dataclass(slots=True)
class _Packet:
    parts: dict[int, bytes] = field(default_factory=dict[int, bytes])
    buffered: int = 0
    size: int | None = None


class Fragments:
    """A reassembly buffer for IP fragments in any order. Where two overlap, the lower offset wins."""

    def __init__(self) -> None:
        self._unfinished: OrderedDict[bytes, _Packet] = OrderedDict()
        self.lost = 0
        """The number of dropped fragments."""

    @property
    def waiting(self) -> int:
        """The number of buffered fragments whose packets are still incomplete."""
        return sum(len(packet.parts) for packet in self._unfinished.values())

    def add(self, key: bytes, offset: int, data: bytes, *, is_last: bool) -> bytes | None:
        """Add a fragment of the packet identified by `key`. Return the packet's payload if now complete, or
        None.
        """
        packet = self._unfinished.get(key)
        if packet is None:
            packet = self._unfinished[key] = _Packet()
            if len(self._unfinished) > UNFINISHED_MAX:
                _, oldest = self._unfinished.popitem(last=False)
                self.lost += len(oldest.parts)
        if is_last and packet.size is None:
            packet.size = offset + len(data)
        before = packet.parts.get(offset, b"")
        if len(data) >= len(before):
            packet.parts[offset] = data
            packet.buffered += len(data) - len(before)
        if len(packet.parts) > PARTS_MAX or offset + len(data) > PACKET_BYTES_MAX:
            self.lost += len(self._unfinished.pop(key).parts)
            return None
        if packet.size is None or packet.buffered < packet.size:
            return None
        whole = _joined(packet.parts, packet.size)
        if whole is not None:
            del self._unfinished[key]
        return whole


def _joined(parts: dict[int, bytes], size: int) -> bytes | None:
    whole = bytearray()
    for offset, data in sorted(parts.items()):
        if offset > len(whole):
            return None
        whole += data[len(whole) - offset :]
    return bytes(whole[:size]) if len(whole) >= size else None
