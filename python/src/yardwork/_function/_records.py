"""The format of a map task's results file, and of an executor's connection to a worker.

A record is a header and a payload. It is part of bundles, so it needs only the standard library.
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Iterator
from typing import IO, NamedTuple

from . import _loader

# The payload is a pickled object.
VALUE = 1
# The function has raised an exception. The payload is from `pack_failure`.
RAISED = 2
# The same payload, but the function could not be loaded, or has asked its process to exit.
ABORTED = 3

_HEADER = struct.Struct("<BQQ")


class Record(NamedTuple):
    kind: int
    number: int
    payload: bytes


def pack(kind: int, number: int, payload: bytes) -> bytes:
    return _HEADER.pack(kind, number, len(payload)) + payload


def read(file: IO[bytes]) -> Iterator[Record]:
    """The complete records. A killed writer leaves a part of one, and a crashed node zeros."""
    while len(header := file.read(_HEADER.size)) == _HEADER.size:
        kind, number, size = _HEADER.unpack(header)
        if kind not in (VALUE, RAISED, ABORTED) or len(payload := file.read(size)) < size:
            return
        yield Record(kind, number, payload)


def pack_failure(kind: int, number: int, description: str, error: BaseException) -> bytes:
    """The payload is a pickled pair: the arguments of `_bundle.remote_exception`."""
    return pack(kind, number, pickle.dumps((description, _loader.dump_exception(error))))
