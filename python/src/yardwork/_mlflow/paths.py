"""Makes the `path` parameters of an entry point available on the nodes.

A node uses the caller's own file or directory if it shares that, so that the program can write to
it as in a local run. Otherwise it uses an uploaded copy.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mlflow.exceptions import ExecutionException
from mlflow.utils.file_utils import get_local_path_or_none

from .._upload import preview_upload
from .draft import Draft

# For all parameters together. The rest of an upload's 256 MiB remains for the project.
COPY_BYTES_MAX = 192 << 20
COPY_FILES_MAX = 50_000
_COPY_DIRECTORY = ".yard-attached/parameters"
# A parameter's value in the command, until the node has chosen the path.
_PLACEHOLDER = re.compile(r"__(yard_path_\d+)__")
# Sets `yard_code` to text that a shell reads as the code directory. Like MLflow, it adds quotes
# only if they are needed, since an entry point may have put the parameter in quotes of its own.
_QUOTE_CODE_DIRECTORY = (
    """case $YARD_CODE_DIR in *[!A-Za-z0-9_./-]*) yard_code='"$YARD_CODE_DIR"' ;; """
    "*) yard_code=$YARD_CODE_DIR ;; esac"
)


def entry_point_command(
    draft: Draft, entry_point: Any, parameters: dict[str, Any], storage: str | None
) -> str:
    """The shell line of the entry point. Remote paths are downloaded below `storage`."""
    values = dict(parameters)
    paths = [parameter for parameter in entry_point.parameters.values() if parameter.type == "path"]
    if not paths:
        return str(entry_point.compute_command(values, None))
    copies = _Copies(draft, preview_upload(draft.code).files)
    draft.preamble.append(_QUOTE_CODE_DIRECTORY)
    for index, parameter in enumerate(paths):
        value = str(values.get(parameter.name, parameter.default))
        path = _resolve(draft, parameter, value, storage)
        copy = copies.add(path, index) if path.exists() else None
        if copy is None and path.is_relative_to(draft.staging):
            raise ExecutionException(
                f"cannot upload {value} for the parameter {parameter.name}: {_over_limit()}\n"
                "  fix: set --storage-dir to a directory that the nodes share"
            )
        if not path.is_relative_to(draft.staging):
            draft.shared_paths.append(str(path))
        draft.preamble.append(_selection(f"yard_path_{index}", parameter.name, path, copy))
        values[parameter.name] = f"__yard_path_{index}__"
    copies.attach()
    pieces = _PLACEHOLDER.split(entry_point.compute_command(values, None))
    line = "".join(
        f'"${piece}"' if position % 2 else shlex.quote(piece)
        for position, piece in enumerate(pieces)
    )
    return f"exec {shlex.join(draft.fields.get('shell', ['/bin/bash', '-c']))} {line}"


def _resolve(draft: Draft, parameter: Any, value: str, storage: str | None) -> Path:
    """An absolute path on this machine, or one that only the nodes may have."""
    local = get_local_path_or_none(value)
    if local is None:
        if storage:
            os.makedirs(storage, exist_ok=True)
        downloads = tempfile.mkdtemp(dir=os.path.abspath(storage or draft.staging))
        return Path(parameter.compute_value(value, downloads, 0))
    if os.path.isabs(local) or os.path.exists(local):
        return Path(os.path.abspath(local))
    if (draft.code / local).exists():
        return Path(os.path.abspath(draft.code / local))
    raise ExecutionException(
        f"cannot find {value} for the parameter {parameter.name}, in this directory or the project"
    )


def _selection(variable: str, name: str, path: Path, copy: str | None) -> str:
    """A shell statement that sets `variable` to the quoted path. `copy` starts at the code."""
    original = shlex.quote(str(path))
    use_original = f"{variable}={shlex.quote(original)}"
    if copy is None:
        cause = _over_limit() if path.exists() else "it does not exist on the submitting machine"
        message = f"cannot find {path} for the parameter {name} on this node. Not uploaded: {cause}"
        failure = f"echo {shlex.quote(message)} >&2; exit 1"
        return f"{use_original}; [ -e {original} ] || {{ {failure}; }}"
    # A node may have another file at the same path, and a file may change while the job is queued.
    if path.is_dir():
        is_shared = f'[ "$(stat -Lc %i {original} 2>/dev/null)" = {path.stat().st_ino} ]'
    else:
        is_shared = f'cmp -s {original} "$YARD_CODE_DIR"/{shlex.quote(copy)} 2>/dev/null'
    use_copy = f"{variable}=$yard_code/{shlex.quote(shlex.quote(copy))}"
    note = shlex.quote(f"note: the parameter {name} is a copy; changes to it stay on the node")
    return f"if {is_shared}; then {use_original}; else {use_copy}; echo {note} >&2; fi"


def _over_limit() -> str:
    return (
        f"copies are limited to {COPY_BYTES_MAX >> 20} MiB and {COPY_FILES_MAX} files, and "
        "exclude directories that contain the project or your home directory"
    )


class _Copies:
    """The files that are uploaded in addition to the project."""

    def __init__(self, draft: Draft, uploaded: set[str]) -> None:
        self._draft = draft
        self._uploaded = uploaded
        self._entries: dict[str, Path] = {}
        self._bytes = 0

    def add(self, path: Path, index: int) -> str | None:
        """Returns the path of the copy in the job's code, or None if there can be no copy."""
        real = path.resolve()
        code = self._draft.code
        if real == code:
            return "."
        if code.is_relative_to(real) or Path.home().is_relative_to(real):
            return None
        entries = []
        for entry in _walk(path):
            entries.append(entry)
            if len(self._entries) + len(entries) > COPY_FILES_MAX:
                return None
        files = [entry for entry in entries if entry.is_file()]
        if files and real.is_relative_to(code) and all(map(self._is_uploaded, files)):
            return str(real.relative_to(code))
        size = sum(file.stat().st_size for file in files)
        if not entries or self._bytes + size > COPY_BYTES_MAX:
            return None
        self._bytes += size
        copy = Path(_COPY_DIRECTORY, str(index), path.name)
        self._entries |= {str(copy / entry.relative_to(path)): entry for entry in entries}
        print(f"note: uploading {path} with the project", file=sys.stderr)
        return str(copy)

    def attach(self) -> None:
        if not self._entries:
            return
        file, uploaded_path = self._draft.attach("parameters.tar")
        with tarfile.open(file, "w", dereference=True) as archive:
            for name, entry in self._entries.items():
                archive.add(entry, name, recursive=False)
        # `-o` makes the job's user the owner, even if that is root.
        self._draft.prepare_first(f'(cd "$YARD_CODE_DIR" && tar -xof {uploaded_path})')

    def _is_uploaded(self, file: Path) -> bool:
        return os.path.relpath(file.resolve(), self._draft.code) in self._uploaded


def _walk(path: Path) -> Iterator[Path]:
    """The directories and regular files at and below a path, through symlinks."""
    if path.is_file():
        yield path
    for directory, _, names in os.walk(path, followlinks=True):
        yield Path(directory)
        yield from filter(Path.is_file, (Path(directory, name) for name in sorted(names)))
