"""`search` with a function: each trial runs it from a bundle."""

from __future__ import annotations

import inspect
import re
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import InvalidError
from .._function import _bundle
from .._function._environment import bundle_job
from .._job import Job
from .._program import Program
from . import _space


def submit_function(
    program: Program,
    function: Callable[..., object],
    search: dict[str, Any],
    fields: dict[str, Any],
) -> Job:
    for field in {"pass", "args", "roles"} & {*search, *fields}:
        fix = "remove it; the function gets the parameters as arguments"
        raise InvalidError(f"a search with a function does not take {field}", fix, field=field)
    params, choices = dict(search["params"]), {}
    for name, values in params.items():
        if isinstance(values, list):
            params[name], choices[name] = _space.label_choices(values)
    objects = {
        "settings": {
            "metric": search["metric"],
            "names": list(params),
            "unpack": _takes_keywords(function, list(params)),
        },
        "function": function,
        "choices": choices,
    }
    name = getattr(function, "__name__", "")
    fields = {
        "name": name if re.fullmatch(r"[A-Za-z]\w{,40}", name, re.ASCII) else "search",
        **fields,
    }
    with tempfile.TemporaryDirectory(prefix="yard-search-") as directory:
        bundle = Path(directory, "search.zip")
        _bundle.write(bundle, "_search._trial", objects, imports=["runtime"])
        fields, options = bundle_job(bundle, fields)
        return submit(program, {**fields, "search": {**search, "params": params}}, *options)


def _takes_keywords(function: Callable[..., object], names: list[str]) -> bool:
    """Whether the function takes an argument per parameter, rather than one dict."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code and {"suggest_float", "suggest_int", "suggest_categorical"} & set(code.co_names):
        raise InvalidError(
            "the function calls trial.suggest_*, but a search needs its space in advance",
            "pass {'lr': 'log 1e-5..1e-1'} as params, and write def objective(lr)",
        )
    try:
        signature = inspect.signature(function)
    except ValueError:  # Some built-in functions have none.
        return False
    try:
        signature.bind(**dict.fromkeys(names))
    except TypeError as error:
        first = next(iter(signature.parameters), None)
        try:
            signature.bind({})
        except TypeError:
            first = None
        # In `def train(lr, epochs=3)`, `lr` is no place for a dict.
        if first is None or first in names:
            raise InvalidError(
                f"cannot call the function with the parameters {', '.join(names)}: {error}",
                "give it an argument for each parameter, or one argument for a dict of them",
                field="search.params",
            ) from None
        return False
    return True
