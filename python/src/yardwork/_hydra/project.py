"""Sends the files that a Hydra application needs although its script does not import them."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from .._errors import InvalidError
from .._upload import preview_upload

# For an upload that the user has not requested.
DEFAULT_UPLOAD_BYTES_MAX = 64 << 20
_INSTALLED = {"site-packages", "dist-packages"}


def default_code(sweep_dir: Path) -> Path | None:
    """The working directory, if it contains the script and is small enough to upload."""
    cwd = Path.cwd()
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "/").resolve()
    if not script.is_relative_to(cwd) or Path.home().resolve().is_relative_to(cwd):
        return None
    sweep_dir = sweep_dir.resolve()
    ignore_file = sweep_dir / ".yardignore"
    is_only_output = sweep_dir.is_relative_to(cwd) and not script.is_relative_to(sweep_dir)
    if is_only_output and not ignore_file.exists():
        ignore_file.write_text("# The outputs of a Hydra sweep are not uploaded as code.\n*\n")
    with suppress(InvalidError):
        if preview_upload(cwd).size_bytes <= DEFAULT_UPLOAD_BYTES_MAX:
            return cwd
    print(
        f"note: the runs get your modules but no other files, because {cwd} is larger than "
        f"{DEFAULT_UPLOAD_BYTES_MAX >> 20} MiB\n"
        "  fix: list large directories in .yardignore, or set hydra.launcher.code",
        file=sys.stderr,
    )
    return None


def import_paths(code: Path) -> list[str]:
    """The entries of `sys.path` in the uploaded directory, such as that of the script."""
    paths = [Path(entry).resolve() for entry in sys.path]
    return [
        str(path.relative_to(code))
        for path in paths
        if path.is_relative_to(code) and not _is_installed(path)
    ]


def import_targets(targets: Iterable[str], code: Path | None) -> None:
    """Imports the user's `_target_` modules outside of `code`, so that the bundle contains them."""
    for target in sorted(targets):
        parts = target.split(".")
        # The last parts are attributes, and a module may need a package that only the nodes have.
        with suppress(Exception):
            spec = importlib.util.find_spec(parts[0])
            if spec is None:
                continue
            places = spec.submodule_search_locations or [str(spec.origin)]
            paths = [Path(place).resolve() for place in places]
            if all(_is_installed(path) or (code and path.is_relative_to(code)) for path in paths):
                continue
            for length in range(1, len(parts)):
                importlib.import_module(".".join(parts[:length]))


def _is_installed(path: Path) -> bool:
    standard_library = Path(sys.base_prefix, sys.platlibdir).resolve()
    return bool(_INSTALLED & set(path.parts)) or path.is_relative_to(standard_library)
