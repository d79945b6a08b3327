"""Named data: datasets and models that a workspace stores in the cluster."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from ._program import Program, flags

if TYPE_CHECKING:
    from pathlib import Path

_Rows = list[dict[str, Any]]


class Data:
    """The commands of `yard data`. A dict has the keys of their JSON."""

    def __init__(self, program: Program) -> None:
        self._program = program

    def put(
        self, name: str, source: str | os.PathLike[str], *, workspace: str | None = None
    ) -> dict[str, Any]:
        """Stores a directory, a file or `job.output(path)` as the next version, and returns it."""
        # A path object never names a job's output.
        path = source if isinstance(source, str) else os.path.join(os.curdir, source)
        return self._json("put", {"workspace": workspace}, name, path)

    def get(
        self, name: str, to: str | os.PathLike[str] | None = None, *, workspace: str | None = None
    ) -> Path:
        """Downloads `NAME[@VERSION][/PATH]`, by default to its last name. Returns where it is."""
        from pathlib import Path

        destination = [] if to is None else [os.fspath(to)]
        return Path(self._json("get", {"workspace": workspace}, name, *destination)["path"])

    def list(self, *, workspace: str | None = None) -> _Rows:
        """The newest version of each name, by default in all workspaces."""
        return self._program.rows("data", "ls", *flags({"workspace": workspace}))

    def versions(self, name: str, *, workspace: str | None = None) -> _Rows:
        """The versions of a name, oldest first."""
        return self._program.rows("data", "show", *flags({"workspace": workspace}), "--", name)

    def remove(self, name: str, *, workspace: str | None = None) -> None:
        """Deletes `NAME@VERSION`, or all versions of `NAME`."""
        self._json("rm", {"workspace": workspace, "yes": True}, name)

    def usage(self, *, user: str | None = None) -> dict[str, Any]:
        """The user's quota, and the jobs and versions that count toward it."""
        return self._json("usage", {"user": user})

    def _json(self, command: str, options: dict[str, Any], *arguments: str) -> dict[str, Any]:
        return dict(self._program.json("data", command, *flags(options), "--", *arguments))
