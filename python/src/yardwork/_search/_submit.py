"""`search` with a function: each trial runs it from a bundle."""

from __future__ import annotations

import inspect
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from .._cluster import _SEARCH_SETTINGS, submit
from .._errors import InvalidError
from .._function import _bundle, _correct
from .._function._environment import bundle_job, function_label, job_name
from .._job import Job, related_job_ids
from .._program import Program
from .._retry import finished_info, retry, retry_bundle
from . import _choices, _space

_BUNDLE = "search.zip"


def submit_function(
    program: Program,
    function: Callable[..., object],
    search: dict[str, Any],
    fields: dict[str, Any],
) -> Job:
    _check_fields({*search, *fields})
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
        bundle = Path(directory, _BUNDLE)
        _bundle.write(bundle, "_search._trial", objects, fields, imports=["runtime"])
        space, file = _choices.save(choices, Path(directory))
        labels = {**(fields.get("labels") or {}), _choices.SPACE_LABEL: space}
        labels.update(function_label(function))
        fields = {"name": job_name(function, "search"), **fields, "labels": labels}
        fields, options = bundle_job(bundle, {**fields, "search": {**search, "params": params}})
        return submit(program, fields, *options, f"--attach={file}")


def retry_search(job: Job, function: Any, fields: dict[str, Any]) -> int:
    """Returns the id of the new search. For a search with a command, `function` is a command."""
    settings = {key.rstrip("_"): fields.pop(key) for key in _SEARCH_SETTINGS if key in fields}
    changes = [*settings, *fields, *([] if function is None else ["function"])]
    fields = {"search": settings, **fields}
    job = _newest_continuation(job)
    if not finished_info(job, changes):
        return job.id
    runs_function = _BUNDLE in str(job.info()["spec"].get("command"))
    if function is not None and callable(function) != runs_function:
        kind = "function" if runs_function else "command"
        message = f"search {job} runs a {kind}, and cannot be retried with {function!r}"
        raise InvalidError(message, f"pass a {kind}", field="function")
    if not runs_function:
        return retry(job, fields if function is None else {**fields, "command": function})
    _check_fields({*settings, *fields})

    def correct(bundle: Path) -> dict[str, object]:
        old = _correct.read_settings(bundle)
        new = {**old, "unpack": _takes_keywords(function, old["names"])}
        return {"settings": new, "function": function}

    return retry_bundle(job, _BUNDLE, fields, None if function is None else correct)


def _newest_continuation(job: Job) -> Job:
    """A retry of an earlier job would repeat the trials that this one has finished."""
    program, info = job._program, job.info()
    if _choices.SPACE_LABEL in info["spec"].get("labels", {}):
        candidates = related_job_ids(program, info, _choices.SPACE_LABEL)
    else:
        day = time.strftime("%Y-%m-%d", time.gmtime(info["submitted"]["wall_ms"] // 1000))
        rows = program.rows("ls", "--all", f"--since={day}", f"--owner={info['owner']}")
        candidates = [row["id"] for row in rows if row["name"] == info["name"]]
    chain = [job.id]
    for later in sorted(it for it in candidates if it > job.id):
        spec = Job(program, later).info()["spec"] or {}
        if spec.get("search", {}).get("extends") in chain:
            chain.append(later)
    return Job(program, chain[-1])


def _check_fields(names: set[str]) -> None:
    for field in names & {"pass", "args", "roles"}:
        fix = "remove it; the function gets the parameters as arguments"
        raise InvalidError(f"a search with a function does not take {field}", fix, field=field)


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
