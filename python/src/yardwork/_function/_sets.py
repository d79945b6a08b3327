"""Finds the sets of strings that a function may iterate over.

Their order depends on the hash seed, which an interpreter draws at its start and does not reveal.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType

_LOADS = {"LOAD_GLOBAL", "LOAD_DEREF"}
# These use a set without its order: as the instruction after the set, or as a call on the set.
_OPERATORS = ("CONTAINS_OP", "BINARY_", "COMPARE_OP")
_METHODS = {"add", "discard", "intersection", "isdisjoint", "issubset", "issuperset", "update"}
_FUNCTIONS = {"frozenset", "len", "max", "min", "set", "sorted"}


def iterated(function: FunctionType, codes: list[CodeType]) -> Iterator[str]:
    """The names of such sets among the function's globals and closure."""
    values = {name: function.__globals__.get(name) for code in codes for name in code.co_names}
    values.update(closure(function))
    names = {name for name, value in values.items() if _has_random_order(value)}
    for code in codes if names else []:
        steps = [it for it in dis.get_instructions(code) if it.opname != "PUSH_NULL"]
        for before, step, after in zip([steps[-1], *steps], steps, steps[1:]):
            if step.opname in _LOADS and step.argval in names and not _ignores_order(before, after):
                yield step.argval


def closure(function: FunctionType) -> Iterator[tuple[str, object]]:
    """The names and values of the function's closure variables that are assigned."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        with suppress(ValueError):
            yield name, cell.cell_contents


def _has_random_order(value: object) -> bool:
    if type(value) is not set and type(value) is not frozenset:
        return False
    return len(value) > 1 and isinstance(next(iter(value)), (str, bytes))


def _ignores_order(before: dis.Instruction, after: dis.Instruction) -> bool:
    return (
        after.opname.startswith(_OPERATORS)
        or (after.opname in ("LOAD_ATTR", "LOAD_METHOD") and after.argval in _METHODS)
        or (before.opname == "LOAD_GLOBAL" and before.argval in _FUNCTIONS)
    )
