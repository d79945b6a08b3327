"""Stores the pickles of queued calls in pieces, and equal pieces once.

A pickle has each large array, string or bytes object outside of its frames. So the calls that get
the same array share its piece, whatever their other arguments are.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from weakref import WeakValueDictionary

# The opcodes that are followed by a length, and the size of that length.
_LENGTH_BYTES = {
    **dict.fromkeys(pickle.FRAME + pickle.BINBYTES8 + pickle.BINUNICODE8 + pickle.BYTEARRAY8, 8),
    **dict.fromkeys(pickle.BINBYTES + pickle.BINUNICODE, 4),
}
_SPLIT_BYTES_MIN = 1 << 16


class Piece:
    """Equal pieces of one `Pieces` are the same object."""

    __slots__ = ("__weakref__", "data")

    def __init__(self, data: bytes) -> None:
        self.data = data


class Pieces:
    """A piece exists as long as a call has it."""

    def __init__(self) -> None:
        self._known: WeakValueDictionary[bytes, Piece] = WeakValueDictionary()

    def split(self, data: bytes) -> list[Piece]:
        is_large_pickle = len(data) >= _SPLIT_BYTES_MIN and data.startswith(pickle.PROTO)
        parts = _parts(data) if is_large_pickle else [data]
        return [self._known.setdefault(part, Piece(part)) for part in parts]


def _parts(data: bytes) -> Iterator[bytes]:
    """The parts add up to `data`, even if a byte is mistaken for an opcode."""
    start = at = 0
    while at < len(data):
        size = _LENGTH_BYTES.get(data[at], 0)
        at += 1 + size + int.from_bytes(data[at + 1 : at + 1 + size], "little")
        if size or at >= len(data):
            yield data[start:at]
            start = at
