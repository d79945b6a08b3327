"""Finds the user's own modules, and the variables in them that a function uses."""

from __future__ import annotations

import dis
import enum
import linecache
import re
import sys
import sysconfig
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle

from . import _sets
from ._pickles import SCALARS
from ._pretrained import WeightReferences
from ._restore import is_generated, wrapped

_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + "/"
_SDK = ("yardwork", "hydra_plugins.yard_launcher")
_IMPORT = dis.opmap["IMPORT_NAME"]
# Code with these names may read any variable of a module.
_ANY_ATTRIBUTE = {"getattr", "vars", "dir", "__dict__", "getmembers"}
_ANY_GLOBAL = {"globals", "eval", "exec"}


def is_own_file(file: object) -> bool:
    """Whether a module's file is source code that neither Python nor pip has installed."""
    return (
        isinstance(file, str)
        and file.endswith(".py")
        and not _is_installed(file)
        and Path(file).is_file()
    )


def has_identity(value: object) -> bool:
    """Classes and modules are pickled by name, and copies of immutable values are as good."""
    return not issubclass(type(value), (*SCALARS, tuple, frozenset, type, ModuleType))


def _is_installed(file: str) -> bool:
    return (
        "/site-packages/" in file
        or "/dist-packages/" in file
        or (file.startswith((_STANDARD_LIBRARY, "<frozen ")))
    )


def _is_within(name: str, packages: tuple[str, ...]) -> bool:
    return f"{name}.".startswith(tuple(f"{package}." for package in packages))


def own_modules() -> dict[str, ModuleType]:
    """The modules that nodes import from the bundle, with their namespace packages."""
    found = {}
    for name, module in list(sys.modules.items()):
        # `getattr` would make a lazy module import itself.
        namespace = getattr(module, "__dict__", {})
        if name.startswith("__") or not is_own_file(namespace.get("__file__")):
            continue
        if "@pytest_ar" in namespace:
            # A test module imports pytest, which the nodes need not have.
            cloudpickle.register_pickle_by_value(module)
        elif namespace.get("__name__") == name:
            found[name] = module
    for name in list(found):
        while name := name.rpartition(".")[0]:
            if name in sys.modules and not vars(sys.modules[name]).get("__file__"):
                found[name] = sys.modules[name]
    excluded = (*_SDK, *cloudpickle.list_registry_pickle_by_value())
    return {name: module for name, module in found.items() if not _is_within(name, excluded)}


class Usage:
    """What the code that is sent to a job may use. It errs on the side of too much."""

    def __init__(self, *, keeps_caches: bool = False) -> None:
        self.modules = own_modules()
        # Whether the job loads the code repeatedly, and must recognize each `functools.cache`.
        self.keeps_caches = keeps_caches
        # The names and the string constants in the user's reachable code.
        self.names: set[str] = set()
        self.strings: set[str] = set()
        # The lines of that code by file and number, for tracebacks.
        self.lines: dict[str, dict[int, str]] = {}
        # The globals and the closure variables that by-value functions take along.
        self.captured: dict[str, object] = {}
        # The sets of strings whose order that code may depend on.
        self.iterated_sets: set[str] = set()
        # Set if the objects do not fit into a bundle with the weights of their models.
        self.weights: WeightReferences | None = None
        self._namespaces = {id(vars(module)): module for module in self.modules.values()}
        self._seen: dict[int, object] = {}
        self._owners: list[ModuleType | type] = []
        self._globals: list[tuple[ModuleType, str]] = []
        self._reported: set[tuple[int, str]] = set()

    def module_of(self, function: FunctionType) -> ModuleType | None:
        """The own module whose globals a function uses."""
        return self._namespaces.get(id(function.__globals__))

    def is_user_code(self, function: FunctionType) -> bool:
        """Whether a function is from an own module, the main script or a notebook."""
        namespace = function.__globals__
        name = namespace.get("__name__", "__main__")
        if _is_within(name, _SDK):
            return False
        return name == "__main__" or is_own_file(namespace.get("__file__"))

    def is_own_class(self, kind: type) -> bool:
        """Whether nodes get a class by importing an own module."""
        found: Any = self.modules.get(kind.__module__)
        for name in kind.__qualname__.split("."):
            found = getattr(found, "__dict__", {}).get(name)
        return found is kind

    def add(self, value: object) -> None:
        """Notes a function, class or module that the job can reach."""
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        if isinstance(value, FunctionType):
            self._add_function(value)
        elif isinstance(value, type):
            self._owners += [kind for kind in value.__mro__ if self.is_own_class(kind)]
        elif isinstance(value, ModuleType) and id(vars(value)) in self._namespaces:
            self._owners.append(value)

    def add_definition(self, value: object) -> None:
        """Notes the variable by which a function, or a wrapper of one, is pickled."""
        module = self.modules.get(getattr(value, "__module__", ""))
        name, _, rest = getattr(value, "__qualname__", "").partition(".")
        if module and name in vars(module) and (rest or vars(module)[name] is value):
            self._globals.append((module, name))

    def add_if_variable(self, value: object) -> bool:
        """Notes the module variable that has this object, and returns whether there is one."""
        if variable := self._variables_by_id.get(id(value)):
            self._globals.append(variable)
        return bool(variable)

    @cached_property
    def _variables_by_id(self) -> dict[int, tuple[ModuleType, str]]:
        return {
            id(value): (module, name)
            for module in self.modules.values()
            for name, value in list(vars(module).items())
            if not name.startswith("__") and has_identity(value)
        }

    def new_variables(self) -> list[tuple[ModuleType | type, str]]:
        """The module variables and class attributes that no earlier call has returned."""
        variables: list[tuple[ModuleType | type, str]] = [*self._globals]
        self._globals.clear()
        uses_any = bool(self.names & _ANY_ATTRIBUTE)
        for owner in dict.fromkeys(self._owners):
            for name, value in list(vars(owner).items()):
                if isinstance(owner, type):
                    is_used = self._is_used_attribute(owner, name, value)
                else:
                    is_used = name in self.names or name in self.strings
                    is_used = not name.startswith("__") and (is_used or uses_any)
                if is_used:
                    variables.append((owner, name))
        new = {(id(owner), name): (owner, name) for owner, name in variables}
        new = {key: variable for key, variable in new.items() if key not in self._reported}
        self._reported.update(new)
        return list(new.values())

    def _add_function(self, function: FunctionType) -> None:
        self.add_definition(function)
        if not self.is_user_code(function):
            return
        if self.module_of(function) and is_generated(function.__code__):
            return
        codes = list(_codes(function.__code__))
        names = {name for code in codes for name in code.co_names}
        strings = {text for code in codes for text in _strings(code.co_consts)}
        for template in [text for text in strings if "{" in text]:
            strings.update(re.findall(r"\w+", template))
        self.names |= names
        self.strings |= strings
        self._add_lines(function, codes)
        self.iterated_sets.update(_sets.iterated(function, codes))
        namespace = function.__globals__
        if module := self.module_of(function):
            used = set(namespace) if names & _ANY_GLOBAL else names & set(namespace)
            self._globals += [(module, name) for name in sorted(used) if not name.startswith("__")]
        else:
            self.captured.update({name: namespace[name] for name in names if name in namespace})
            self.captured.update(_sets.closure(function))
        if any(_IMPORT in code.co_code[::2] for code in codes) or "import_module" in names:
            self._add_imports(names | strings, namespace.get("__package__") or "")

    def _add_imports(self, names: set[str], package: str) -> None:
        """Notes the own modules that the import statements in a function may name."""
        words = {word for name in names for word in name.split(".")}
        for name, module in self.modules.items():
            if name.rpartition(".")[2] in words or _is_within(package, (name,)):
                self.add(module)

    def _add_lines(self, function: FunctionType, codes: list[CodeType]) -> None:
        file, first = function.__code__.co_filename, function.__code__.co_firstlineno
        last = max(line or first for code in codes for _, _, line in code.co_lines())
        lines = linecache.getlines(file, function.__globals__)[first - 1 : last]
        self.lines.setdefault(file, {}).update(enumerate(lines, first))

    def _is_used_attribute(self, owner: type, name: str, value: object) -> bool:
        """Libraries call methods that the user's code does not name, so all methods count."""
        if name.startswith("__annotate") or (issubclass(owner, enum.Enum) and type(value) is owner):
            return False
        function = value
        while (inner := wrapped(function)) is not None and inner is not function:
            function = inner
        if isinstance(function, FunctionType) and self.is_user_code(function):
            return True
        if name.startswith("_"):
            return not name.endswith("_") and name in self.names and function is value
        is_descriptor = hasattr(type(value), "__get__")
        return not is_descriptor or isinstance(value, (FunctionType, staticmethod))


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)


def _strings(constants: tuple[object, ...] | frozenset[object]) -> Iterator[str]:
    for constant in constants:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, (tuple, frozenset)):
            yield from _strings(constant)
