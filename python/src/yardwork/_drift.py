"""Finds where an imported module differs from its file. Nodes import the file again."""

from __future__ import annotations

import ast
import warnings
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import FunctionType
from typing import Any


def changed_names(namespace: dict[str, Any]) -> list[str]:
    """The functions, and the public variables with a literal value, that the file has otherwise."""
    file = namespace["__file__"]
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            tree = ast.parse(Path(file).read_bytes())
            compiled = compile(tree, file, "exec", dont_inherit=True).co_consts
    except (SyntaxError, ValueError):
        return ["the source"]
    functions = [
        name
        for name, it in namespace.items()
        if type(it) is FunctionType
        and it.__code__.co_filename == file
        and it.__qualname__ == it.__code__.co_name
        and it.__code__ not in compiled
    ]
    return functions + [
        name for name, it in _literals(tree).items() if _differs(namespace.get(name, it), it)
    ]


def _literals(tree: ast.Module) -> dict[str, object]:
    """The public variables that the import sets to a literal, and does not mention again."""
    run = [it for it in tree.body if not isinstance(it, (ast.FunctionDef, ast.ClassDef))]
    mentions = Counter(it.id for top in run for it in ast.walk(top) if isinstance(it, ast.Name))
    found = {}
    for statement in run:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                ast.Name(name), _, ast.expr() as value
            ):
                if mentions[name] == 1 and not name.startswith("_"):
                    with suppress(ValueError, TypeError):
                        found[name] = ast.literal_eval(value)
    # Decorators fill empty registries during the import.
    return {name: it for name, it in found.items() if it not in ([], {})}


def _differs(value: object, literal: object) -> bool:
    try:
        return type(value) is not type(literal) or value != literal
    except (ValueError, RuntimeError):  # It contains an array or a tensor.
        return True
