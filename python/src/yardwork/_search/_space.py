"""Translates the Python spellings of a search space. `yard` reads strings and dicts itself."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Mapping
from typing import Any

from .._errors import InvalidError

_FORMS = "write a list, a range, 'log 1e-5..1e-1', or {'min': 0.0, 'max': 0.5}"
_LIST_KEYS = ("values", "choices", "grid_search")
# A longer `range` without a step is sent as its two ends.
_RANGE_VALUES_MAX = 32
_LABEL_CHARS_MAX = 60


def domain(name: str, value: Any) -> Any:
    """A parameter's values as a list of choices, or as a job file has them."""
    from .._function._yielded import take  # A late import keeps `import yardwork` fast.

    if isinstance(value, str):
        return value
    if isinstance(value, Mapping):
        key = next((key for key in _LIST_KEYS if key in value), None)
        if key and len(value) == 1:
            return take(value[key])
        return [value["value"]] if set(value) == {"value"} else value
    if isinstance(value, range) and value.step == 1 and len(value) > _RANGE_VALUES_MAX:
        return f"int {value[0]}..{value[-1]}"
    if isinstance(value, tuple):
        return _tuple(name, value)
    if isinstance(value, (set, frozenset)):
        return sorted(value, key=repr)
    package = type(value).__module__.partition(".")[0]
    if package == "optuna":
        return _optuna(name, value)
    if package == "scipy":
        return _scipy(name, value)
    if package in ("ray", "hyperopt", "skopt"):
        raise _unknown(name, type(value).__name__)
    if hasattr(value, "tolist") and not isinstance(value, type):
        value = value.tolist()
    return take(value) if hasattr(type(value), "__iter__") else [value]


def label_choices(choices: list[Any]) -> tuple[list[Any], dict[str, Any]]:
    """The choices for a job file, and the objects that JSON would change, by their JSON there."""
    labels, objects = [], {}
    taken = {json.dumps(choice) for choice in choices if _is_json(choice, (list,))}
    for index, choice in enumerate(choices):
        label = choice
        if not _is_json(choice, (list,)):
            label = _label(choice)
            if json.dumps(label, sort_keys=True) in taken:
                label = f"{label} #{index}"
            taken.add(key := json.dumps(label, sort_keys=True))
            objects[key] = choice
        labels.append(label)
    return labels, objects


def _is_json(value: Any, sequences: tuple[type, ...]) -> bool:
    if type(value) in sequences:
        return all(_is_json(item, sequences) for item in value)
    if type(value) is dict:
        return all(type(key) is str and _is_json(item, sequences) for key, item in value.items())
    if type(value) is float:
        return math.isfinite(value)
    return value is None or type(value) in (bool, int, str)


def _label(value: Any) -> Any:
    if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
        value = value.tolist()
    if _is_json(value, (list, tuple)):
        return value
    if isinstance(value, os.PathLike):
        return str(value)
    text = getattr(value, "__name__", None) or re.sub(r" at 0x\w+", "", repr(value))
    return " ".join(str(text).split())[:_LABEL_CHARS_MAX]


def _tuple(name: str, value: tuple[Any, ...]) -> Any:
    match value:
        case (int() | float() as low, int() | float() as high, "log" | "log-uniform"):
            return f"log {low}..{high}"
        case (int() | float() as low, int() | float() as high, "uniform"):
            return f"uniform {low}..{high}"
        case (int() | float() as low, int() | float() as high) if low < high and (
            bool not in (type(low), type(high))
        ):
            field = f"search.params.{name}"
            fix = f"write '{low}..{high}' for a range, or {list(value)} for these two values"
            raise InvalidError(f"{field}: {value} is ambiguous", fix, field=field)
    return list(value)


def _optuna(name: str, distribution: Any) -> Any:
    if hasattr(distribution, "choices"):
        return list(distribution.choices)
    if not hasattr(distribution, "low"):
        raise _unknown(name, type(distribution).__name__)
    low, high, step = distribution.low, distribution.high, distribution.step
    if low == high:
        return [low]
    if distribution.log:
        return f"log {low}..{high}"
    kind = "int" if isinstance(low, int) else "uniform"
    return f"{kind} {low}..{high}" + (f" by {step}" if step else "")


def _scipy(name: str, distribution: Any) -> str:
    kind = getattr(getattr(distribution, "dist", None), "name", type(distribution).__name__)
    if kind not in ("uniform", "randint", "loguniform", "reciprocal"):
        raise _unknown(name, f"scipy.stats.{kind}")
    low, high = distribution.support()
    if kind == "randint":
        return f"int {int(low)}..{int(high)}"
    if kind == "uniform":
        return f"uniform {float(low)}..{float(high)}"
    if len(distribution.args) > 2 or "loc" in distribution.kwds:
        raise _unknown(name, f"scipy.stats.{kind} with loc")
    return f"log {float(low)}..{float(high)}"


def _unknown(name: str, kind: str) -> InvalidError:
    field = f"search.params.{name}"
    return InvalidError(f"{field}: cannot use {kind}", _FORMS, field=field)
