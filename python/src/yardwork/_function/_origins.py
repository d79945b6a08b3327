"""Reads from the source of own modules which variables describe the machine that imports them.

`DEVICE = "cuda" if torch.cuda.is_available() else "cpu"` must not get the caller's value on a GPU
node. Variables and attributes are matched by name, in all modules.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from ._restore import MACHINE

# Functions without side effects whose results differ between machines or tasks.
_PROBES = {
    *["is_available", "is_bf16_supported", "device_count", "get_device_name", "default_backend"],
    *["get_device_capability", "get_device_properties", "current_accelerator", "devices"],
    *["list_physical_devices", "cpu_count", "process_cpu_count", "sched_getaffinity"],
    *["gethostname", "getfqdn", "uname", "getpid", "gettempdir", "which", "get_rank"],
    *["get_world_size", "checkpoint_dir", "resume_from", "attempt"],
}
_TEMPORARY = {"mkdtemp", "mkstemp", "TemporaryDirectory", "NamedTemporaryFile"}
# Without an argument, these differ in each process.
_UNSEEDED = {"default_rng", "Random", "RandomState", "rank"}
_PURE = _PROBES | {"device", "get", "getenv", "int", "float", "str", "bool", "min", "max", "len"}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class _Assignment(NamedTuple):
    name: str
    # Names, `$VARIABLE` for environment variables, and MACHINE.
    mentions: frozenset[str]
    # None if the assignment is conditional.
    expression: ast.expr | None


class _Scan(NamedTuple):
    assignments: list[_Assignment]
    imports: set[str]
    # The environment variables that the import may read.
    variables: set[str]
    text: str


class Origins:
    """The facts about some own modules, and about the own modules that those import."""

    def __init__(self, names: Iterable[str], modules: dict[str, ModuleType]) -> None:
        self._scans: dict[ModuleType, _Scan] = {}
        pending = set(names)
        while pending:
            module = modules[pending.pop()]
            if module not in self._scans and (file := vars(module).get("__file__")):
                self._scans[module] = scan = _scan(Path(file).read_bytes())
                words = scan.imports | set(module.__name__.split("."))
                pending |= {name for name in modules if name.rpartition(".")[2] in words}
        self.variables = {name for scan in self._scans.values() for name in scan.variables}
        self._assignments: dict[str, list[tuple[ModuleType, _Assignment]]] = defaultdict(list)
        for module, scan in self._scans.items():
            for assignment in scan.assignments:
                self._assignments[assignment.name].append((module, assignment))
        self._sources: dict[str, set[str]] = {}

    def sources(self, name: str) -> set[str]:
        """MACHINE, and each `$VARIABLE`, if the import computes `name` from them."""
        if name not in self._sources:
            seen, pending = {name}, [name]
            while pending:
                for _, assignment in self._assignments.get(pending.pop(), []):
                    pending += assignment.mentions - seen
                    seen |= assignment.mentions
            self._sources[name] = {found for found in seen if found.startswith(("$", MACHINE))}
        return self._sources[name]

    def was_changed(self, name: str, value: object) -> bool:
        """Whether `value` is certainly not the value that the import gave to `name`."""
        assignments = self._assignments.get(name, [])
        if len(assignments) != 1:
            return False
        module, (_, _, expression) = assignments[0]
        if expression is None or not all(_called(call) in _PURE for call in _calls(expression)):
            return False
        try:
            code = compile(ast.Expression(expression), "<import>", "eval")
            return bool(eval(code, dict(vars(module))) != value)
        except Exception:  # noqa: BLE001
            return False

    def is_in_source(self, text: str) -> bool:
        return any(text in scan.text for scan in self._scans.values())


@lru_cache(maxsize=1024)
def _scan(source: bytes) -> _Scan:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            tree = ast.parse(source)
    except (SyntaxError, ValueError):  # The import on the node reports it.
        tree = ast.Module([], [])
    imports: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            for name in [
                getattr(node, "module", None) or "",
                *(alias.name for alias in node.names),
            ]:
                imports.update(name.split("."))
    assignments = list(_assignments(tree, frozenset()))
    functions = {node.name: node for node in tree.body if isinstance(node, _FUNCTIONS)}
    mentions = _mentions(*_run_at_import(tree))
    for call in [node for node in _run_at_import(tree) if isinstance(node, ast.Call)]:
        if _called(call) in functions:
            mentions |= _mentions(*ast.walk(functions[_called(call)]))
    variables = {name[1:] for name in mentions if name.startswith("$")}
    return _Scan(assignments, imports, variables, source.decode(errors="replace"))


def _run_at_import(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    if isinstance(node, (*_FUNCTIONS, ast.Lambda)):
        children: Iterable[ast.AST] = [node.args, *getattr(node, "decorator_list", [])]
    elif _is_main_guard(node):
        children = []
    else:
        children = ast.iter_child_nodes(node)
    for child in children:
        yield from _run_at_import(child)


def _is_main_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"


def _assignments(node: ast.AST, conditions: frozenset[str]) -> Iterator[_Assignment]:
    """The assignments that an import runs. Keywords and keys count, since they become settings."""
    if _is_main_guard(node):
        return
    if isinstance(node, (ast.If, ast.IfExp)):
        conditions |= _mentions(*ast.walk(node.test))
    for name, value in _targets(node):
        mentions = conditions | _mentions(*ast.walk(value))
        yield _Assignment(name, mentions, None if conditions else value)
    if isinstance(node, _FUNCTIONS):
        yield from _assignments(node.args, conditions)
        if node.name in ("__init__", "__post_init__"):
            for statement in node.body:
                yield from _assignments(statement, conditions)
        else:
            # Local names are left out: they would match unrelated variables.
            nodes = [child for child in ast.walk(node) if isinstance(child, ast.expr)]
            used = [name for name in _mentions(*nodes) if name.startswith(("$", MACHINE))]
            yield _Assignment(node.name, frozenset(used), None)
        return
    for child in ast.iter_child_nodes(node):
        yield from _assignments(child, conditions)


def _targets(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    match node:
        case ast.Assign(targets, value):
            for target in targets:
                yield from _bindings(target, value)
        case ast.AnnAssign(target, _, ast.expr() as value) | ast.AugAssign(target, _, value):
            yield from _bindings(target, value)
        case ast.keyword(str() as name, value):
            yield name, value
        case ast.Dict(keys, values):
            for key, value in zip(keys, values):
                if isinstance(key, ast.Constant) and isinstance(key.value, str):
                    yield key.value, value
        case ast.arguments():
            positional = reversed([*node.posonlyargs, *node.args])
            pairs = [*zip(positional, reversed(node.defaults))]
            for argument, default in [*pairs, *zip(node.kwonlyargs, node.kw_defaults)]:
                if default:
                    yield argument.arg, default


def _bindings(target: ast.expr, value: ast.expr) -> Iterator[tuple[str, ast.expr]]:
    match target:
        case (
            ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str() as name))
        ):
            yield name, value
        case ast.Tuple(parts):
            for index, part in enumerate(parts):
                if isinstance(value, ast.Tuple) and len(value.elts) == len(parts):
                    yield from _bindings(part, value.elts[index])
                else:
                    element = ast.Subscript(value, ast.Constant(index), ast.Load())
                    yield from _bindings(part, ast.fix_missing_locations(element))


def _mentions(*nodes: ast.AST) -> frozenset[str]:
    found = set()
    for node in nodes:
        match node:
            case ast.Name(name) | ast.Attribute(_, name):
                found.add(name)
            case ast.Call(function, arguments, keywords):
                name = _called(node)
                if name in _PROBES | _TEMPORARY or (name in _UNSEEDED and not arguments + keywords):
                    found.add(MACHINE)
                found.update(_variable(function, *arguments[:1]))
            case ast.Subscript(mapping, key) | ast.Compare(
                key, [ast.In() | ast.NotIn()], [mapping]
            ):
                found.update(_variable(mapping, key))
    return frozenset(found)


def _variable(reader: ast.expr, key: ast.expr | None = None) -> list[str]:
    """The environment variable that `os.environ.get("LR")`, `env_int("LR")` or the like reads."""
    is_name = isinstance(key, ast.Constant) and isinstance(key.value, str)
    if is_name and re.search("env", ast.unparse(reader), re.IGNORECASE):
        return [f"${ast.literal_eval(key)}"]  # type: ignore[arg-type]
    return []


def _calls(expression: ast.expr) -> list[ast.Call]:
    return [node for node in ast.walk(expression) if isinstance(node, ast.Call)]


def _called(call: ast.Call) -> str:
    return str(getattr(call.func, "attr", None) or getattr(call.func, "id", ""))
