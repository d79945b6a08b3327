"""Packs a worker, named objects and the user's own modules into a zip file that Python can run.

A worker is a module of this package with a function `main()`. It reads the objects with
`_loader.py`. `_environment.bundle_job` returns the job that runs a bundle.
"""

from __future__ import annotations

import functools
import io
import pickle
import py_compile
import sys
import sysconfig
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import cloudpickle

from . import _random
from ._drift import changed_names
from ._errors import InvalidError, RemoteError

BYTES_MAX = 256 << 20
VERSION = "{}.{}".format(*sys.version_info)
_CACHED = type(functools.cache(len))
_PACKAGE = "_yard_bundle"
_RUNTIME = ["_loader", "_random"]
_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + "/"


def write(
    path: Path,
    worker: str,
    objects: Mapping[str, object],
    *,
    labels: Mapping[str, str] | None = None,
    imports: Sequence[str] = (),
) -> None:
    """Writes a bundle that runs the module `worker`, such as `"_worker"`.

    `labels` has the user's names of `objects`, for errors; the default is "the NAME". `imports`
    lists further modules of this package that the worker imports.
    """
    with zipfile.ZipFile(path, "w", strict_timestamps=False) as bundle:
        bundle.writestr("__main__.py", f"from {_PACKAGE}._loader import start\nstart({worker!r})\n")
        bundle.writestr(f"{_PACKAGE}/__init__.py", "")
        for name in {*_RUNTIME, worker, *imports}:
            bundle.write(Path(__file__).with_name(f"{name}.py"), f"{_PACKAGE}/{name}.py")
        bundle.writestr("seeds", pickle.dumps(_random.draw_seeds()))
        bundle.writestr("version", VERSION)
        for name, source in dict(_sources()).items():
            bundle.write(source, f"modules/{name}")
            if name.startswith("cloudpickle/"):
                _add_bytecode(bundle, source, Path("modules", name), path.with_suffix(".pyc"))
        size = 0
        for name, data in _pickles(objects, labels or {}):
            size += len(data)
            if size > BYTES_MAX:
                fix = "put the data on a volume or in inputs, and pass its paths"
                raise InvalidError(f"the function and its items exceed {BYTES_MAX >> 20} MiB", fix)
            bundle.writestr(f"objects/{name}", data)


def loads(data: bytes) -> Any:
    """A result that a worker has pickled with `_loader.dumps`."""
    return pickle.loads(data)


def remote_exception(description: str, pickled: bytes) -> Exception:
    """The exception from `_loader.dump_exception`, with `description` as its cause.

    An exception that cannot be re-created is replaced by that cause, a `RemoteError`.
    """
    remote = RemoteError(description)
    with suppress(Exception):
        if isinstance(original := loads(pickled), Exception):
            original.__cause__ = remote
            return original
    return remote


def _add_bytecode(bundle: zipfile.ZipFile, source: Path, name: Path, scratch: Path) -> None:
    """Otherwise every task would compile the module."""
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
    py_compile.compile(str(source), str(scratch), doraise=True, invalidation_mode=mode)
    bundle.write(
        scratch, f"{name.parent}/__pycache__/{name.stem}.{sys.implementation.cache_tag}.pyc"
    )


def _pickles(
    objects: Mapping[str, object], labels: Mapping[str, str]
) -> Iterator[tuple[str, bytes]]:
    _check_modules()
    for name, value in objects.items():
        try:
            yield name, _dumps(value)
        except (TypeError, pickle.PicklingError) as error:
            fix = "create locks, connections and open files inside the function"
            label = labels.get(name, f"the {name}")
            raise InvalidError(f"cannot send {label}: {error}", fix) from error


def _check_modules() -> None:
    for name, module in list(sys.modules.items()):
        namespace = getattr(module, "__dict__", {})
        if name.startswith("__") or not _is_own(namespace.get("__file__")):
            continue
        if "@pytest_ar" in namespace:
            # A test module imports pytest, which the nodes need not have.
            cloudpickle.register_pickle_by_value(module)
        elif changed := changed_names(namespace):
            print(
                f"warning: the nodes import {name} from its file, which differs from this process "
                f"in: {', '.join(changed[:10])}\n"
                "  fix: pass changed values as arguments, or reload the module",
                file=sys.stderr,
            )


class _Pickler(cloudpickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        # It would be pickled by name, and the nodes do not have the user's `__main__`.
        if isinstance(value, _CACHED) and value.__module__ == "__main__":
            settings = value.cache_parameters()
            return (lambda it: functools.lru_cache(**settings)(it)), (value.__wrapped__,)
        return super().reducer_override(value)


def _dumps(value: object) -> bytes:
    _Pickler(file := io.BytesIO()).dump(value)
    return file.getvalue()


def _is_own(file: object) -> bool:
    """Whether a module's file is source code that neither Python nor pip has installed."""
    return (
        isinstance(file, str)
        and file.endswith(".py")
        and not any(part in file for part in ["/site-packages/", "/dist-packages/"])
        and not file.startswith(_STANDARD_LIBRARY)
        and Path(file).is_file()
    )


def _sources() -> Iterator[tuple[str, Path]]:
    """The user's imported modules, the other modules of their packages, and cloudpickle."""
    for name, module in list(sys.modules.items()):
        # `getattr` would make a lazy module import itself.
        file = getattr(module, "__dict__", {}).get("__file__", "")
        if name == "cloudpickle" or (not name.startswith("__") and _is_own(file)):
            source, place = Path(file), name.replace(".", "/")
            if source.name == "__init__.py":
                yield from _package(source.parent, place)
            else:
                yield f"{place}.py", source


def _package(directory: Path, place: str) -> Iterator[tuple[str, Path]]:
    for entry in directory.iterdir():
        if entry.suffix == ".py" and entry.is_file():
            yield f"{place}/{entry.name}", entry
        elif not entry.is_symlink() and (entry / "__init__.py").is_file():
            yield from _package(entry, f"{place}/{entry.name}")
