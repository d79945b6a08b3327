"""Keeps the bytecode of a cached environment outside of it.

An attempt's writes to its environment are discarded, so every job would compile the same modules
again. Files that a job has installed or changed are newer than this one, and keep Python's default.
"""

import os
import sys


def redirect(directory: str) -> None:
    """Makes the import system keep the bytecode of this environment's packages in `directory`."""
    importer = sys.modules["_frozen_importlib_external"]
    default = importer.cache_from_source
    packages = os.path.dirname(__file__) + os.sep
    created_ns = os.stat(__file__).st_mtime_ns

    def cache_from_source(path: str, *args: object, **kwargs: object) -> str:
        cached: str = default(path, *args, **kwargs)
        if cached.startswith(packages) and not os.path.exists(cached):
            try:
                modified_ns = os.stat(path).st_mtime_ns
            except OSError:
                return cached
            if modified_ns <= created_ns:
                name = cached[len(packages) : -len("pyc")]
                return os.path.join(directory, f"{name}{modified_ns}.pyc")
        return cached

    vars(importer)["cache_from_source"] = cache_from_source
