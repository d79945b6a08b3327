"""Starts a bundle's worker on a node, and is its interface to the bundle (see `_bundle.py`).

This module and the workers need only the standard library. They import each other relatively,
since a bundle has them in a package of its own.
"""

from __future__ import annotations

import gc
import importlib
import json
import linecache
import os
import sys
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from . import _random, _settings

if TYPE_CHECKING:
    from ._restore import Restorer

# The zip file, which has this module as `_yard_bundle/_function/_loader.py`.
_PATH = __file__.rsplit("/", 3)[0]
# In a bundle whose function was replaced: the state with which the other objects were packed.
ORIGINAL_STATE = "original-state"
# In such a bundle: the object with the classes that replace those of the other objects.
NEWER_CLASSES = "newer-classes"
# `yard retry --code` attaches this file.
NEWER_CODE_MARKER = "code-is-newer"
_NOTES_MAX = 20
# What differs from the caller's process. The next result takes it to the caller.
_notes: list[str] = []
_noted: set[str] = set()
# The files from `replace`.
_replaced: dict[str, bytes] = {}
_JOB_ENVIRONMENT = dict(os.environ)


def start(worker: str) -> None:
    """Prepares the process, and calls `main()` of the module `worker`."""
    _check_version(_bundle().read("version").decode())
    modules = [name for name in _bundle().namelist() if name.startswith("modules/")]
    _bundle().extractall(_scratch(), modules)
    # The uploaded code comes first, since its modules have their data files next to them.
    sys.path[:1] = [os.environ["YARD_CODE_DIR"], os.path.join(_scratch(), "modules")]
    importlib.import_module("._pickles", __package__)
    _apply_facts()
    main = importlib.import_module(f"..{worker}", __package__).main
    # Collecting the imported modules would slow down the exit of each task.
    gc.freeze()
    main()


def load(name: str) -> Any:
    """One of the bundle's objects. This runs the user's code, so it may raise any exception."""
    from . import _pickles

    # The original values come first, so that those of the new function replace them.
    original, restorer = _original_restorer(), _restorer()
    is_newer = name in ("function", NEWER_CLASSES)
    if original and not is_newer:
        restorer = original
    if restorer and name == "function":
        restorer.check()
    data, resolve = _read(f"objects/{name}"), restorer.reference if restorer else None
    return _pickles.receive(data, resolve, dict if is_newer else _newer_classes)


def replace(files: dict[str, bytes | None]) -> None:
    """Applies files that the caller has packed after the bundle. None withdraws such a file.

    The next `load` gives the user's modules the caller's values again.
    """
    _restorer.cache_clear()
    for name, data in files.items():
        if data is None:
            del _replaced[name]
        elif name == "facts":
            for variable in _facts()["environment"]:
                os.environ.pop(variable, None)
                if variable in _JOB_ENVIRONMENT:
                    os.environ[variable] = _JOB_ENVIRONMENT[variable]
            _facts().update(json.loads(data))
            os.environ.update(_facts()["environment"])
            _apply_facts()
        elif name.startswith("modules/"):
            os.makedirs(os.path.dirname(path := os.path.join(_scratch(), name)), exist_ok=True)
            with open(path, "wb") as file:
                file.write(data)
            importlib.invalidate_caches()
        else:
            _replaced[name] = data


def module_variables() -> dict[str, Any]:
    """The current values of the variables in the user's modules that the objects use, by label."""
    restorer = _restorer()
    return restorer.variables() if restorer else {}


@contextmanager
def dropping_new_variables() -> Iterator[None]:
    """Deletes the data that the block adds to the user's modules, classes and functions.

    The next `load` could not reset it, since the caller has no such variable.
    """
    from . import _pickles

    restorer = _restorer()
    owners = [*_pickles.received_classes(), *(restorer.namespaces() if restorer else [])]
    known = [set(vars(owner)) for owner in owners]
    try:
        yield
    finally:
        for owner, names in zip(owners, known):
            for name in vars(owner).keys() - names:
                is_code = issubclass(type(vars(owner)[name]), (FunctionType, ModuleType, type))
                if not is_code and not name.startswith("__"):
                    with suppress(AttributeError, TypeError):
                        delattr(owner, name)


def seed(index: int) -> None:
    """Seeds the global random generators for one item, from the caller's and the item's index."""
    _random.seed(_facts()["seeds"], index)


def note(text: str) -> None:
    """Logs a message, which the next result also takes to the caller. Repetitions are dropped."""
    if text not in _noted:
        _noted.add(text)
        print(text, file=sys.stderr)
        _notes.append(text)


def has_notes() -> bool:
    """Whether the next call of `dumps` takes warnings to the caller."""
    return bool(_notes)


def dumps(value: object) -> bytes:
    """Pickles a result for `_bundle.loads`, which also prints the notes that are pending."""
    from . import _pickles

    if _notes:
        value = _pickles.Call(_pickles.with_notes, value, _facts()["id"], list(_notes))
    data = _pickles.dumps(value)
    _notes.clear()
    return data


def describe(error: BaseException) -> str:
    """The traceback of an exception, and the likely fix."""
    import traceback

    description = "".join(traceback.format_exception(error))
    if isinstance(error, (ImportError, FileNotFoundError)):
        description += "fix: pass code='.' for your files, and python or image for packages"
    elif isinstance(error, KeyError) and "environ" in "".join(description.splitlines()[-6:]):
        description += f"fix: pass inherit_env=[{error}], or secrets for a credential"
    return description


def dump_exception(error: BaseException) -> bytes:
    """Pickles an exception for `_bundle.remote_exception`. Empty if that is impossible."""
    try:
        return dumps(error)
    except (Exception, SystemExit):  # noqa: BLE001
        return b""


@lru_cache(maxsize=1)
def _bundle() -> zipfile.ZipFile:
    return zipfile.ZipFile(_PATH)


@lru_cache(maxsize=1)
def _scratch() -> str:
    # The ranks on a node share the temporary directory.
    return os.path.join(os.environ["YARD_JOB_TEMP"], f"bundle-{os.getpid()}")


@lru_cache(maxsize=1)
def _facts() -> dict[str, Any]:
    return dict(json.loads(_bundle().read("facts")))


@lru_cache(maxsize=1)
def _restorer() -> Restorer | None:
    """Gives the user's modules the caller's values, if the objects use any of those modules."""
    if "state" not in _replaced and "state" not in _bundle().namelist():
        return None
    restorer = _restore_state("state")
    for text in restorer.notes[:_NOTES_MAX]:
        note(text)
    return restorer


@lru_cache(maxsize=1)
def _original_restorer() -> Restorer | None:
    return _restore_state(ORIGINAL_STATE) if ORIGINAL_STATE in _bundle().namelist() else None


@lru_cache(maxsize=1)
def _newer_classes() -> dict[str, type]:
    return load(NEWER_CLASSES) if f"objects/{NEWER_CLASSES}" in _bundle().namelist() else {}


def _restore_state(name: str) -> Restorer:
    from . import _pickles, _restore

    has_newer_code = os.path.exists(os.path.join(os.path.dirname(_PATH), NEWER_CODE_MARKER))
    newer_directory = os.environ["YARD_CODE_DIR"] if has_newer_code else None
    return _restore.Restorer(_pickles.loads(_read(name)), newer_directory)


def _apply_facts() -> None:
    sys.argv[:] = _facts()["arguments"]
    _settings.write(_facts()["settings"])
    for file, known in _facts()["lines"].items():
        count = max(map(int, known), default=0)
        lines = [known.get(str(number), "\n") for number in range(1, count + 1)]
        # Without a modification time, the entry is never checked against a file.
        linecache.cache[file] = (0, None, lines, file)


def _read(name: str) -> bytes:
    return _replaced[name] if name in _replaced else _bundle().read(name)


def _check_version(wanted: str) -> None:
    """Bytecode of another version would crash the interpreter."""
    found = "{}.{}".format(*sys.version_info)
    if found != wanted:
        sys.exit(
            f"yard: nothing was run, because the caller has Python {wanted} and the job has "
            f"{found} ({sys.executable}); pass image='python:{wanted}', or call from Python {found}"
        )
