"""Converts the results of `score` to and from the JSON of the batch scoring protocol.

A value that JSON represents exactly is unchanged, so that any program can read it in
`results.jsonl`. A NumPy number, a small array, a tuple and NaN become an object whose only key is
a *tag* with the type. Any other result is pickled. This module is part of the bundle.
"""

from __future__ import annotations

import base64
import importlib
import itertools
import json
import math
import reprlib
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from .._function import _loader

# In the error of a failed item, this text precedes the item's value.
ITEM_MARK = "\nitem: "
NUMPY_TAGS = {
    *["$bool", "$str_", "$float16", "$float32", "$float64"],
    *(f"${sign}int{bits}" for sign in ["", "u"] for bits in [8, 16, 32, 64]),
}
_TAGS = {*NUMPY_TAGS, "$tuple", "$float", "$pickle", "$notes", "$value"}
# Stored results of releases up to 0.26.0 can have this member, which is not part of a result.
# It is removed from the text before `decode`.
_GUARD = base64.b64encode(b"cyardwork\nneeds_a_newer_version\n.").decode()
GUARD_MEMBER = f',"$pickle":"{_GUARD}"'
# Deeper values, which include those that contain themselves, are pickled as they are.
_DEPTH_MAX = 16
# As text, an embedding would take four times the space, and many times as long.
_ARRAY_SIZE_MAX = 64
_PREVIEW_LENGTH_MAX = 80
_dumps = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
# The tag of each NumPy scalar type that has occurred.
_tags_by_type: dict[type, str | None] = {}


class _NeedsPickleError(Exception):
    """A value has a part without a tag."""


def encode_all(results: Any) -> list[str]:
    """The JSON of each result in a list or a NumPy array."""
    if not isinstance(results, list) and (tag := _tag(results.dtype.type)) and tag != "$str_":
        numpy = sys.modules["numpy"]
        is_small = 0 < results[0].size <= _ARRAY_SIZE_MAX and results.dtype.isnative
        if is_small and numpy.isfinite(results).all():
            values = results.tolist()
            # Nine digits determine a float32, and take half the time of the shortest text.
            digits = ".9" if tag == "$float32" and results.ndim == 1 else ""
            template = '{{"' + tag + '":{:' + digits + "}}}"
            return list(map(template.format, map(_dumps, values) if tag == "$bool" else values))
    return [repr(it) if type(it) is float and math.isfinite(it) else _encode(it) for it in results]


def add_notes(encoded: list[str]) -> list[str]:
    """Lets the first result take the pending warnings to the caller."""
    if _loader.has_notes():
        encoded[0] = f'{{"$value":{encoded[0]},"$notes":"{_pickle(None)}"}}'
    return encoded


def decode(value: Any, loads: Callable[[bytes], Any]) -> Any:
    if type(value) is list:
        return [decode(element, loads) for element in value]
    if type(value) is not dict:
        return value
    if _TAGS.isdisjoint(value):
        return {key: decode(element, loads) for key, element in value.items()}
    if "$pickle" in value:
        return loads(base64.b64decode(value["$pickle"]))
    if "$notes" in value:
        loads(base64.b64decode(value["$notes"]))
    if "$value" in value:
        return decode(value["$value"], loads)
    [(tag, content)] = value.items()
    if tag == "$tuple":
        return tuple(decode(content, loads))
    if tag == "$float":
        return float(content)
    numpy = importlib.import_module("numpy")
    kind = numpy.dtype(tag[1:]).type
    return numpy.array(content, kind) if type(content) is list else kind(content)


def preview(value: Any, width: int = 4, depth: int = 1) -> Any:
    """A short value for people, as plain JSON. It has `width` elements of a row or a list."""
    if _is_json_number(value):
        return value
    if type(value).__module__ in ("numpy", "torch") and getattr(value, "ndim", 2) < 2:
        with suppress(Exception):  # A sparse or masked value may have no list.
            value = (value[: width + 1] if value.ndim else value).tolist()
    if isinstance(value, str):
        text = value[:_PREVIEW_LENGTH_MAX].encode(errors="replace").decode()
        return text + "..." * (len(value) > _PREVIEW_LENGTH_MAX)
    if depth and isinstance(value, Mapping):
        cells = itertools.islice(value.items(), width)
        row = {preview(str(name)): preview(cell, width, 0) for name, cell in cells}
        return {**row, "...": "..."} if len(value) > width else row
    if depth and type(value) in (list, tuple):
        return [preview(it, width, 0) for it in value[:width]] + ["..."] * (len(value) > width)
    if value is None or type(value) is bool or _is_json_number(value):
        return value
    return preview(_describe(value))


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


def _encode(value: Any) -> str:
    try:
        return _dumps(_tagged(value, _DEPTH_MAX))
    except _NeedsPickleError:
        value = detach_tensors(value)
        text = preview(value, 8)
        return _dumps({"$text": str(text), "$pickle": _pickle(value)})


def _pickle(value: object) -> str:
    return base64.b64encode(_loader.dumps(value)).decode()


def _tagged(value: Any, depth: int) -> Any:
    """Compares exact types, since JSON would turn a subclass such as an enum into its base."""
    kind = type(value)
    if kind is bool or value is None or _is_json_number(value) or _is_json_text(value):
        return value
    if kind is float:
        return {"$float": str(value)}
    if kind in (list, tuple) and depth:
        elements = [_tagged(element, depth - 1) for element in value]
        return elements if kind is list else {"$tuple": elements}
    if kind is dict and depth and all(map(_is_json_text, value)) and _TAGS.isdisjoint(value):
        return {key: _tagged(element, depth - 1) for key, element in value.items()}
    if tag := _tag(kind):
        content = value.item()
        if tag != "$str_" or (_is_json_text(content) and content == value):
            is_special = type(content) is float and not math.isfinite(content)
            return {tag: str(content) if is_special else content}
    numpy = sys.modules.get("numpy")
    if numpy and kind is numpy.ndarray and (tag := _tag(value.dtype.type)) and tag != "$str_":
        is_small = value.ndim and 0 < value.size <= _ARRAY_SIZE_MAX and value.dtype.isnative
        if is_small and numpy.isfinite(value).all():
            return {tag: value.tolist()}
    raise _NeedsPickleError


def _tag(kind: type) -> str | None:
    if kind not in _tags_by_type:
        tag = None
        if kind.__module__ == "numpy":
            name = "bool" if kind.__name__ == "bool_" else kind.__name__
            tag = f"${name}" if f"${name}" in NUMPY_TAGS else None
        _tags_by_type[kind] = tag
    return _tags_by_type[kind]


def _is_json_number(value: Any) -> bool:
    kind = type(value)
    return math.isfinite(value) if kind is float else kind is int and value.bit_length() < 64


def _is_json_text(value: Any) -> bool:
    return type(value) is str and (
        value.isascii() or value.encode(errors="replace").decode() == value
    )


def _describe(value: Any) -> str:
    """The text of a whole array or table would take long to make."""
    if isinstance(shape := getattr(value, "shape", None), tuple) and shape:
        return f"{type(value).__name__} of shape {tuple(shape)}"
    if type(value) is int:
        return str(value) if value.bit_length() < 256 else f"int of {value.bit_length()} bits"
    shortener = reprlib.Repr()
    shortener.maxother, shortener.maxlevel = _PREVIEW_LENGTH_MAX, 2
    return shortener.repr(value)
