"""Converts the results of `score` to and from the JSON of the batch scoring protocol.

A value that JSON represents exactly is unchanged, so that any program can read it in
`results.jsonl`. Any other value is pickled. This module is part of the bundle.
"""

from __future__ import annotations

import base64
import math
import sys
from collections.abc import Callable
from typing import Any

from .._function import _loader

_PICKLE_KEY = "$pickle"
# Deeper values, which include those that contain themselves, are pickled as they are.
_DEPTH_MAX = 16


def encode(value: object) -> object:
    if not _loader.has_notes() and _is_json(value, _DEPTH_MAX):
        return value
    return {_PICKLE_KEY: base64.b64encode(_loader.dumps(detach_tensors(value))).decode()}


def decode(value: Any, loads: Callable[[bytes], Any]) -> Any:
    if type(value) is dict and _PICKLE_KEY in value:
        return loads(base64.b64decode(value[_PICKLE_KEY]))
    return value


def detach_tensors(value: Any, depth: int = _DEPTH_MAX) -> Any:
    """Replaces the PyTorch tensors in a value by copies in main memory.

    A row of a tensor would be pickled with all other rows, and the receiver may have no GPU.
    """
    torch = sys.modules.get("torch")
    if torch is None or depth == 0:
        return value
    if type(value) is torch.Tensor:
        return value.detach().to("cpu", copy=True)
    if type(value) in (list, tuple):
        return type(value)(detach_tensors(element, depth - 1) for element in value)
    if type(value) is dict:
        return {key: detach_tensors(element, depth - 1) for key, element in value.items()}
    return value


def _is_json(value: Any, depth: int) -> bool:
    """Compares exact types, since JSON would turn a subclass such as an enum into its base."""
    kind = type(value)
    if kind is float:
        return math.isfinite(value)
    if kind is str:
        return bool(value.isascii() or value.encode(errors="replace").decode() == value)
    if kind is int:
        return bool(value.bit_length() < 64)
    if kind is list:
        return depth > 0 and all(_is_json(element, depth - 1) for element in value)
    if kind is dict:
        has_json_keys = all(type(key) is str and key != _PICKLE_KEY for key in value)
        return has_json_keys and _is_json([*value, *value.values()], depth)
    return kind is bool or value is None
