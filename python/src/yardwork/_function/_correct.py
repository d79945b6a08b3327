"""Replaces the function in the bundle of a finished job, and keeps its items."""

from __future__ import annotations

import json
import shutil
import uuid
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._errors import InvalidError
from . import _bundle, _pickles
from ._environment import function_label
from ._intent import MAY_DIFFER, Intent
from ._loader import NEWER_CLASSES, ORIGINAL_STATE


def read_settings(path: Path) -> dict[str, Any]:
    with zipfile.ZipFile(path) as bundle:
        _check_versions(bundle)
        return dict(_bundle.loads(bundle.read("objects/settings")))


def replace_objects(
    path: Path, objects: Mapping[str, object], spec: Mapping[str, Any], fields: Mapping[str, Any]
) -> dict[str, Any]:
    """Packs `objects` as a new submission would, with the current modules and their variables.

    `spec` is the earlier job's. Returns the retry's `fields`, with the variables that it needs.
    """
    original = path.rename(path.with_suffix(".original"))
    with (
        zipfile.ZipFile(original) as old,
        zipfile.ZipFile(path, "w", strict_timestamps=False) as new,
    ):
        _check_versions(old)
        facts = json.loads(old.read("facts"))
        classes = _current_classes(old, facts["classes"], {*objects, NEWER_CLASSES})
        labels = {NEWER_CLASSES: "the classes of the items"}
        sent, env = facts["environment"], fields.get("env") or {}
        # The variables that the user has set stay; the others get the caller's current values.
        own = {name: it for name, it in spec.get("env", {}).items() if sent.get(name) != it}
        secrets = [*(spec.get("secrets") or ()), *(fields.get("secrets") or ())]
        stated = {
            MAY_DIFFER: facts[MAY_DIFFER],
            **fields,
            "env": {**own, **env},
            "secrets": secrets,
        }
        packed = _bundle.pack({**objects, NEWER_CLASSES: classes}, labels, Intent(stated))
        lines = {**facts["lines"], **packed.facts["lines"]}
        facts.update(packed.facts, id=uuid.uuid4().hex, lines=lines)
        new.writestr("facts", json.dumps(facts))
        for name, data in packed.files.items():
            new.writestr(name, data)
        for name, source in dict(_bundle.sources()).items():
            # The bundle has bytecode for its copy of cloudpickle.
            if not name.startswith("cloudpickle/"):
                new.write(source, f"modules/{name}")
        # The other objects may refer to the module variables with which they were packed.
        sources = {name: name for name in old.namelist() if name != "state"}
        if "state" in old.namelist():
            sources.setdefault(ORIGINAL_STATE, "state")
        for name in sorted(sources.keys() - set(new.namelist())):
            with old.open(sources[name]) as reader, new.open(name, "w") as writer:
                shutil.copyfileobj(reader, writer)
    original.unlink()
    changes = {name: value for name, value in fields.items() if name != MAY_DIFFER}
    if "function" in objects:
        changes["labels"] = {**(fields.get("labels") or {}), **function_label(objects["function"])}
    return {**changes, "env": {**packed.facts["environment"], **env}}


def _current_classes(
    bundle: zipfile.ZipFile, sent: Mapping[str, list[str]], replaced: set[str]
) -> dict[str, type]:
    """This process's version of each class that the kept objects have by value, by its id.

    Otherwise an item would have the old methods, and `item.kind == Kind.A` would always be false.
    """
    used: set[str] = set()
    for path in bundle.namelist() if sent else []:
        directory, _, name = path.partition("/")
        if directory == "objects" and name not in replaced:
            data = bundle.read(path)
            used.update(key for key in sent.keys() - used if key.encode() in data)
    found = {key: _pickles.current_class(key, *sent[key]) for key in sorted(used)}
    return {key: kind for key, kind in found.items() if kind is not None}


def _check_versions(bundle: zipfile.ZipFile) -> None:
    """The bundle's own copy of the SDK must be able to load what this process packs."""
    prefix = f"{_bundle._PACKAGE}/"
    names = [name for name in bundle.namelist() if name.startswith(f"{prefix}_function/")]
    files = {name: _bundle._SDK_DIRECTORY / name.removeprefix(prefix) for name in names}
    is_same_sdk = all(
        file.exists() and file.read_bytes() == bundle.read(name)
        for name, file in files.items()
        if file.suffix == ".py" and file.stem != "__init__"
    )
    version = bundle.read("version").decode()
    if version != _bundle.VERSION or not is_same_sdk:
        origin = (
            "another version of yardwork" if version == _bundle.VERSION else f"Python {version}"
        )
        raise InvalidError(
            f"cannot replace the function: the job was submitted from {origin}",
            "retry from that version; or read the finished results, and submit the others again",
            field="function",
        )
