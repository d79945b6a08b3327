"""Packs a worker, named objects and the user's own modules into a zip file that Python can run.

A worker is a module of the SDK with a function `main()`. It reads the objects with
`_loader.py`. `_environment.bundle_job` returns the job that runs a bundle.
"""

from __future__ import annotations

import json
import pickle
import py_compile
import re
import sys
import uuid
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from .._errors import InvalidError, RemoteError
from . import _pickler, _pickles, _random, _settings, _variables
from ._intent import Difference, Intent
from ._own import Usage, is_own_file
from ._pretrained import WeightReferences
from ._snapshot import Snapshot

BYTES_MAX = 256 << 20
VERSION = "{}.{}".format(*sys.version_info)
_PACKAGE = "_yard_bundle"
_SDK_DIRECTORY = Path(__file__).parent.parent
_RUNTIME = [
    f"_function.{name}"
    for name in [
        "_loader",
        "_pickles",
        "_pretrained",
        "_random",
        "_records",
        "_restore",
        "_settings",
        "_yielded",
    ]
]


class UnpicklableError(InvalidError, pickle.PicklingError):
    """An object cannot be sent. The standard executors raise the second base class."""


class Packed(NamedTuple):
    """The files and the facts that `_loader.py` reads."""

    files: dict[str, bytes]
    facts: dict[str, Any]


def write(
    path: Path,
    worker: str,
    objects: Mapping[str, object],
    fields: Mapping[str, Any],
    *,
    labels: Mapping[str, str] | None = None,
    imports: Sequence[str] = (),
) -> None:
    """Writes a bundle that runs the module `worker`, such as `"_map._worker"`.

    `fields` are the user's keyword arguments. `labels` has the user's names of `objects`, for
    errors; the default is "the NAME". `imports` lists further SDK modules that the worker imports.
    """
    packed = pack(objects, labels or {}, Intent(fields))
    facts = {**packed.facts, "id": uuid.uuid4().hex, "seeds": _random.draw_seeds()}
    facts["classes"] = _pickles.sent_classes()
    scratch = path.with_suffix(".pyc")
    with zipfile.ZipFile(path, "w", strict_timestamps=False) as bundle:
        main = f"from {_PACKAGE}._function._loader import start\nstart({worker!r})\n"
        bundle.writestr("__main__.py", main)
        _add_sdk_modules(bundle, [*_RUNTIME, worker, *imports], scratch)
        bundle.writestr("version", VERSION)
        for name, source in dict(sources()).items():
            bundle.write(source, f"modules/{name}")
            if name.startswith("cloudpickle/"):
                file = f"{source.stem}.{sys.implementation.cache_tag}.pyc"
                cached = Path("modules", name).parent / "__pycache__" / file
                _add_bytecode(bundle, source, cached, scratch)
        bundle.writestr("facts", json.dumps(facts))
        for name, data in packed.files.items():
            bundle.writestr(name, data)


def pack(
    objects: Mapping[str, object],
    labels: Mapping[str, str],
    intent: Intent,
    *,
    keeps_caches: bool = False,
) -> Packed:
    """Pickles objects, with the variables that they use. Raises if one cannot be sent."""
    usage = Usage(keeps_caches=keeps_caches)
    contents = _pickle_objects(objects, labels, usage, _pickler.survey)
    # The rest of the upload needs some space too.
    bytes_left = max(0, BYTES_MAX * 15 // 16 - sum(map(len, contents.values())))
    snapshot = Snapshot(usage, bytes_left, intent)
    if snapshot.state.variables:
        # An object that a module also has must be the same object on the node.
        dumps = partial(_pickler.dumps, references=snapshot.references)
        contents = _pickle_objects(objects, labels, usage, dumps)
        contents["state"] = pickle.dumps(snapshot.state)
    strings = usage.strings | snapshot.strings()
    strings |= {value for value in usage.captured.values() if type(value) is str}
    read = _variables.read_by(usage.names, strings, contents.values())
    environment, missing = intent.environment(read | snapshot.environment)
    arguments = _variables.arguments()
    intent.check([*snapshot.differences, *missing, *_suspicions(usage, snapshot, arguments)])
    for path, data in contents.items():
        name = path.removeprefix("objects/")
        intent.check_upload(data, labels.get(name, f"the {name}"))
    facts = {
        "environment": environment,
        "may_differ": sorted(intent.may_differ),
        "lines": usage.lines,
        "arguments": arguments,
        "settings": _settings.read(),
    }
    return Packed(contents, facts)


def sources() -> Iterator[tuple[str, Path]]:
    """The user's imported modules, the other modules of their packages, and cloudpickle."""
    for name, module in list(sys.modules.items()):
        # `getattr` would make a lazy module import itself.
        file = getattr(module, "__dict__", {}).get("__file__", "")
        if name == "cloudpickle" or (not name.startswith("__") and is_own_file(file)):
            source, place = Path(file), name.replace(".", "/")
            if source.name == "__init__.py":
                yield from _package(source.parent, place)
            else:
                yield f"{place}.py", source


def environment(path: Path) -> dict[str, str]:
    """The caller's environment variables that the job of a bundle needs. None is a credential."""
    with zipfile.ZipFile(path) as bundle:
        return dict(json.loads(bundle.read("facts")).get("environment", {}))


def loads(data: bytes) -> Any:
    """A result that a worker has pickled with `_loader.dumps`."""
    return _pickles.loads(data)


def remote_exception(description: str, pickled: bytes) -> Exception:
    """`remote_base_exception`, but a `SystemExit` or the like must not stop the caller."""
    error = remote_base_exception(description, pickled)
    return error if isinstance(error, Exception) else RemoteError(description)


def remote_base_exception(description: str, pickled: bytes) -> BaseException:
    """The exception from `_loader.dump_exception`, with `description` as its cause.

    An exception that cannot be re-created is replaced by that cause, a `RemoteError`.
    """
    remote = RemoteError(description)
    with suppress(Exception, SystemExit):
        if isinstance(original := loads(pickled), BaseException):
            original.__cause__ = remote
            return original
    return remote


def _add_sdk_modules(bundle: zipfile.ZipFile, names: list[str], scratch: Path) -> None:
    paths = [Path(name.replace(".", "/") + ".py") for name in names]
    for directory in {Path(), *(path.parent for path in paths)}:
        bundle.writestr(str(_PACKAGE / directory / "__init__.py"), "")
    for path in paths:
        bundle.write(_SDK_DIRECTORY / path, _PACKAGE / path)
        # In a zip file, Python finds bytecode next to the source, and ignores another version's.
        _add_bytecode(bundle, _SDK_DIRECTORY / path, _PACKAGE / path.with_suffix(".pyc"), scratch)


def _add_bytecode(bundle: zipfile.ZipFile, source: Path, name: Path, scratch: Path) -> None:
    """Otherwise every task would compile the module."""
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
    py_compile.compile(str(source), str(scratch), doraise=True, invalidation_mode=mode)
    bundle.write(scratch, name)


def _pickle_objects(
    objects: Mapping[str, object],
    labels: Mapping[str, str],
    usage: Usage,
    dumps: Callable[[object, Usage, int], bytes],
) -> dict[str, bytes]:
    can_omit_weights = not usage.weights and "transformers" in sys.modules
    # Weights that barely fit would leave no space for the rest of the upload.
    contents, bytes_left = {}, BYTES_MAX * 15 // 16 if can_omit_weights else BYTES_MAX
    for name, value in objects.items():
        try:
            contents[f"objects/{name}"] = data = dumps(value, usage, bytes_left)
        except _pickler.TooLargeError:
            if can_omit_weights:
                usage.weights = WeightReferences()
                return _pickle_objects(objects, labels, usage, dumps)
            fix = "put the data on a volume or in inputs, and pass its paths"
            message = f"the function and its items exceed {BYTES_MAX >> 20} MiB"
            raise InvalidError(message, fix) from None
        except (TypeError, pickle.PicklingError) as error:
            fix = "create locks, connections and open files inside the function"
            label = labels.get(name, f"the {name}")
            raise UnpicklableError(f"cannot send {label}: {error}", fix) from error
        bytes_left -= len(data)
    return contents


def _suspicions(usage: Usage, snapshot: Snapshot, arguments: list[str]) -> Iterator[Difference]:
    """The state of this process that may change the results, and that no node can reproduce."""
    for name, value in {**usage.captured, **snapshot.variables()}.items():
        if _random.is_generator(value):
            cause = "each task would start with a copy, and draw the same random numbers"
            yield Difference(name, cause, "create the generator in the function, from the item")
    for name in sorted(usage.iterated_sets):
        cause = "the nodes iterate over the strings of this set in another order"
        yield Difference(name, cause, "use sorted() on the set")
    reads_arguments = any(re.fullmatch(r"argv|parse_\w*args\w*", name) for name in usage.names)
    if reads_arguments and any(it.endswith(_variables.WITHHELD) for it in arguments):
        cause = f"the nodes get {_variables.WITHHELD} in place of a credential"
        fix = "read the credential from an environment variable, and pass that in secrets"
        yield Difference("sys.argv", cause, fix)


def _package(directory: Path, place: str) -> Iterator[tuple[str, Path]]:
    for entry in directory.iterdir():
        if entry.suffix == ".py" and entry.is_file():
            yield f"{place}/{entry.name}", entry
        elif not entry.is_symlink() and (entry / "__init__.py").is_file():
            yield from _package(entry, f"{place}/{entry.name}")
