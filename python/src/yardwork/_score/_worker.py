"""The worker of `score`, which speaks the batch scoring protocol (docs/batch-scoring.md)."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, TextIO

from .._function import _loader
from . import _pieces, _returned, _values
from ._order import Checks, Key
from ._rows import is_frame, is_instance, is_pandas
from ._sources import Source

# The error of each failed item is stored, and may quote a whole item.
_ERROR_LENGTH_MAX = 2000


def main() -> None:
    requests, replies = _take_standard_streams()
    settings = _loader.load("settings")
    caller, step = None, "read the items"
    try:
        source = Source(settings)
        step = "load the function"
        caller = Caller(_load_function(), source, settings["batch"])
    except Exception as error:  # noqa: BLE001
        # After an exit, the model would be loaded again for each item that is tried.
        failure = '"error":' + json.dumps(f"cannot {step}: {_report(error)}")
    for line in requests:
        request = json.loads(line)
        reply = _reply(caller, source, request["items"]) if caller else failure
        print(f'{{"id":{request["id"]},{reply}}}', file=replies, flush=True)


def unwrap(function: Any) -> Any:
    """The function, class or object inside of any `functools.partial`."""
    return unwrap(function.func) if isinstance(function, functools.partial) else function


class Caller:
    """Calls the function so that the size of a batch does not decide whether it is accepted."""

    def __init__(self, function: Callable[[Any], Any], source: Source, batch_size: int) -> None:
        self._function, self._source, self._batch_size = function, source, batch_size
        # The numbers of items for which the function has returned as many results.
        self._matched_counts: set[int] = set()
        self._passed_checks: set[tuple[str, Key]] = set()

    def results(self, entries: list[Any]) -> list[str]:
        """The result of each entry, as JSON."""
        try:
            return self._checked_results(entries)
        except Exception as error:
            if len(entries) > 1:
                if isinstance(error, _returned.CountError):
                    _returned.warn_once(
                        "the function returned another number of results than it got items, so "
                        "batches were split until the numbers were equal\n  fix: return one result "
                        "per item; to aggregate or filter, do so with the results"
                    )
                raise
            # Much model code fails on a batch of one, as with `squeeze()`. Any batch may be split
            # down to that size.
            with suppress(Exception):
                return self._checked_results(entries * 2)[:1]
            raise

    def _checked_results(self, entries: list[Any]) -> list[str]:
        """Until the function has matched two sizes, a match by chance is tested with another."""
        count = len(entries)
        results, has_index = self._call(entries)
        encoded = _values.encode_all(results)
        is_odd_size = count != self._batch_size and not has_index
        if self._matched_counts <= {count} and (
            is_odd_size or (count > 1 and _returned.may_be_columns(results))
        ):
            other = entries[:-1] if count > 2 else [*entries, entries[0]]
            try:
                self._call(other)
            except _returned.CountError as error:
                fix = "for several outputs, return a dict of columns"
                raise ValueError(f"{error}; {fix}") from None
            except Exception:  # noqa: BLE001, S110
                pass  # The function need not work for a size that the user has not chosen.
            self._matched_counts.add(len(other))
        self._matched_counts.add(count)
        return encoded

    def _call(self, entries: list[Any]) -> tuple[Any, bool]:
        """The results, and whether the function has returned them with an index."""
        with self._source.items(entries) as items:
            # The function may sort or empty its argument.
            given = items.copy(deep=False) if is_pandas(items) else items[:]
            returned = self._function(items)
            checks = Checks(functools.partial(self._call_again, entries), self._passed_checks)
            parts = returned.values() if isinstance(returned, Mapping) else [returned]
            return _returned.split(returned, given, checks), any(map(is_pandas, parts))

    def _call_again(self, entries: list[Any], rows: slice, resets_index: bool) -> Any:
        with self._source.items(entries[rows]) as items:
            return self._function(items.reset_index(drop=True) if resets_index else items)


def _take_standard_streams() -> tuple[TextIO, TextIO]:
    """Moves the protocol out of reach of the user's code, its libraries and its subprocesses."""
    requests, replies = os.fdopen(os.dup(0), encoding="utf-8"), os.fdopen(os.dup(1), "w")
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    os.dup2(2, 1)
    sys.stdout = os.fdopen(1, "w", buffering=1, errors="backslashreplace", closefd=False)
    return requests, replies


def _load_function() -> Callable[[Any], Any]:
    function: Callable[..., Any] = _loader.load("function")
    if isinstance(unwrap(function), type):
        # All workers must build the same model.
        _loader.seed(0)
        function = function()
    if is_instance(unwrap(function), "transformers.pipelines.base", "Pipeline"):
        # Some pipelines, such as fill-mask, return no outer list for a list of one item.
        return lambda items: function(items) if len(items) > 1 else function(items * 2)[:1]
    return function


def _reply(caller: Caller, source: Source, entries: list[Any]) -> str:
    """The members of the reply besides its id, as JSON."""
    try:
        results = _values.add_notes(caller.results(entries))
        return '"results":[' + ",".join(results) + "]"
    except Exception as error:  # noqa: BLE001
        text = _report(error)
    if len(entries) == 1:
        with suppress(Exception), source.items(entries) as items:
            item = _pieces.to_list(items, False)[0] if is_frame(items) else items[0]
            text += _values.ITEM_MARK + json.dumps(_values.preview(item, 32), ensure_ascii=False)
    return '"error":' + json.dumps(text)


def _report(error: Exception) -> str:
    """Logs the traceback, and returns a summary."""
    print(_loader.describe(error), file=sys.stderr)
    return f"{type(error).__name__}: {error}"[:_ERROR_LENGTH_MAX]
