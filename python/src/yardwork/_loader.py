"""Starts a bundle's worker on a node, and is its interface to the bundle (see `_bundle.py`).

This module and the workers need only the standard library. They import each other relatively,
since a bundle has them in a package of its own.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import sys
import zipfile
from functools import lru_cache
from typing import Any

from . import _random

_PATH = os.path.dirname(os.path.dirname(__file__))


def start(worker: str) -> None:
    """Prepares the process, and calls `main()` of the module `worker`."""
    _check_version(_bundle().read("version").decode())
    scratch = os.environ["YARD_JOB_TEMP"]
    modules = [name for name in _bundle().namelist() if name.startswith("modules/")]
    _bundle().extractall(scratch, modules)
    # The uploaded code comes first, since its modules have their data files next to them.
    sys.path[:1] = [os.environ["YARD_CODE_DIR"], os.path.join(scratch, "modules")]
    importlib.import_module("cloudpickle")
    main = importlib.import_module(f".{worker}", __package__).main
    # Collecting the imported modules would slow down the exit of each task.
    gc.freeze()
    main()


def load(name: str) -> Any:
    """One of the bundle's objects. This runs the user's code, so it may raise any exception."""
    return pickle.loads(_bundle().read(f"objects/{name}"))


def seed(index: int) -> None:
    """Seeds the global random generators for one item, from the caller's and the item's index."""
    _random.seed(_seeds(), index)


def dumps(value: object) -> bytes:
    """Pickles a result for `_bundle.loads`."""
    import cloudpickle

    return bytes(cloudpickle.dumps(value))


def describe(error: BaseException) -> str:
    """The traceback of an exception, and the likely fix."""
    import traceback

    description = "".join(traceback.format_exception(error))
    if isinstance(error, (ImportError, FileNotFoundError)):
        description += "fix: pass code='.' for your files, and python or image for packages"
    return description


def dump_exception(error: BaseException) -> bytes:
    """Pickles an exception for `_bundle.remote_exception`. Empty if that is impossible."""
    try:
        return dumps(error)
    except Exception:  # noqa: BLE001
        return b""


@lru_cache(maxsize=1)
def _bundle() -> zipfile.ZipFile:
    return zipfile.ZipFile(_PATH)


@lru_cache(maxsize=1)
def _seeds() -> dict[str, int]:
    return dict(pickle.loads(_bundle().read("seeds")))


def _check_version(wanted: str) -> None:
    """Bytecode of another version would crash the interpreter."""
    found = "{}.{}".format(*sys.version_info)
    if found != wanted:
        sys.exit(
            f"yard: nothing was run, because the caller has Python {wanted} and the job has "
            f"{found} ({sys.executable}); pass image='python:{wanted}', or call from Python {found}"
        )
