"""One trial of a search with a function. It runs in a bundle: see `_loader.py`."""

from __future__ import annotations

import itertools
import json
import os
import re
import sys
from collections.abc import Generator, Mapping
from types import GeneratorType
from typing import Any

from .. import runtime
from .._function import _loader


def main() -> None:
    try:
        settings, function, choices = map(_loader.load, ["settings", "function", "choices"])
        params = {
            name: choices.get(name, {}).get(json.dumps(value, sort_keys=True), value)
            for name, value in _parameters(settings["names"]).items()
        }
        _loader.seed(int(os.environ["YARD_TASK_INDEX"]))
        result = function(**params) if settings["unpack"] else function(params)
        if isinstance(result, GeneratorType):
            result = _report_steps(result, settings["metric"])
        if result is not None:
            runtime.report(**_metrics(result, settings["metric"]))
    except Exception as error:  # noqa: BLE001
        sys.exit(_loader.describe(error))


def _report_steps(steps: Generator[Any, None, Any], metric: str) -> Any:
    """Reports what a generator yields, and returns what it returns."""
    for step in itertools.count(1):
        try:
            value = next(steps)
        except StopIteration as stop:
            return stop.value
        runtime.report(**{"step": step, **_metrics(value, metric)})
    return None


def _parameters(names: list[str]) -> dict[str, Any]:
    if "YARD_PARAMS" in os.environ:
        by_name = json.loads(os.environ["YARD_PARAMS"])
        return {name: by_name[name] for name in [*names, *by_name] if name in by_name}
    # `YARD_PARAMS` is unset if it would be too long for an environment variable.
    values = {}
    for name in names:
        text = os.environ["YARD_PARAM_" + re.sub(r"\W", "_", name.lstrip("+~")).upper()]
        is_literal = re.fullmatch(r"true|false|-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?", text)
        values[name] = json.loads(text) if is_literal else text
    return values


def _metrics(result: Any, metric: str) -> dict[str, Any]:
    if isinstance(result, Mapping):
        return {str(name): value for name, value in result.items()}
    try:
        return {metric: float(result.item() if hasattr(result, "item") else result)}
    except (TypeError, ValueError, RuntimeError):
        raise TypeError(
            f"the function returned a {type(result).__name__}; return the value of {metric!r} as "
            "one number, or a dict of metrics"
        ) from None
