"""`search` with a function: each trial runs it from a bundle."""

from __future__ import annotations

import inspect
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import InvalidError
from .._function import _bundle
from .._function._environment import bundle_job, job_name
from .._job import Job
from .._program import Program
from . import _choices, _space


def submit_function(
    program: Program,
    function: Callable[..., object],
    search: dict[str, Any],
    fields: dict[str, Any],
) -> Job:
    for field in {"pass", "args", "roles"} & {*search, *fields}:
        fix = "remove it; the function gets the parameters as arguments"
        raise InvalidError(f"a search with a function does not take {field}", fix, field=field)
    params = dict(search["params"])
    choices: _choices.Choices = {name: {} for name in params}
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
    with tempfile.TemporaryDirectory(prefix="yard-search-") as directory:
        bundle = Path(directory, "search.zip")
        _bundle.write(bundle, "_search._trial", objects, imports=["runtime"])
        space, file = _choices.save(choices, Path(directory))
        labels = {**(fields.get("labels") or {}), _choices.SPACE_LABEL: space}
        fields = {"name": job_name(function, "search"), **fields, "labels": labels}
        fields, options = bundle_job(bundle, {**fields, "search": {**search, "params": params}})
        return submit(program, fields, *options, f"--attach={file}")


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
        if _takes_dict(signature, names):
            return False
        raise InvalidError(
            f"cannot call the function with the parameters {', '.join(names)}: "
            f"{_unknown_names(signature, names) or error}",
            "give it an argument for each parameter, or one argument for a dict of them",
            field="search.params",
        ) from None
    return True


def _takes_dict(signature: inspect.Signature, names: list[str]) -> bool:
    """Whether no argument is named after a parameter, and only the first can be meant for all."""
    try:
        signature.bind({})
    except TypeError:
        return False
    first, *others = signature.parameters.values()
    is_optional_dict = not others and (first.default is None or isinstance(first.default, Mapping))
    is_named = any(name in signature.parameters for name in names)
    return not is_named and (first.default is first.empty or is_optional_dict)


def _unknown_names(signature: inspect.Signature, names: list[str]) -> str:
    if any(it.kind is it.VAR_KEYWORD for it in signature.parameters.values()):
        return ""
    unknown = ", ".join(repr(name) for name in names if name not in signature.parameters)
    return unknown and f"it has no argument {unknown}, only ({', '.join(signature.parameters)})"
