"""Replaces the function in the bundle of a finished job, and keeps its items."""

from __future__ import annotations

import json
import shutil
import sys
import uuid
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._errors import InvalidError
from . import _bundle
from ._loader import ORIGINAL_STATE


def read_settings(path: Path) -> dict[str, Any]:
    with zipfile.ZipFile(path) as bundle:
        _check_versions(bundle)
        return dict(_bundle.loads(bundle.read("objects/settings")))


def replace_objects(path: Path, objects: Mapping[str, object]) -> None:
    """Packs `objects` as a new submission would, with the current modules and their variables."""
    original = path.rename(path.with_suffix(".original"))
    with (
        zipfile.ZipFile(original) as old,
        zipfile.ZipFile(path, "w", strict_timestamps=False) as new,
    ):
        _check_versions(old)
        packed = _bundle.pack(objects, {})
        for warning in packed.warnings:
            print(warning, file=sys.stderr)
        facts = json.loads(old.read("facts"))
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
