"""One Hydra run on its node.

This module is pickled by value, so the nodes need Hydra but not this package.
"""

from __future__ import annotations

import importlib
import os
import sys
from contextlib import suppress
from typing import Any, NamedTuple

from hydra.core.singleton import Singleton
from hydra.core.utils import run_job, setup_globals
from omegaconf import read_write
from omegaconf.basecontainer import BaseContainer

from .._function._random import seed, set_state

# The results of resolver calls, by name and arguments, and then by configuration key.
Resolved = dict[tuple[str, str], dict[str, Any]]


class Directory(NamedTuple):
    """A directory of the caller. A node's own directory at that path has another inode."""

    path: str
    inode: int

    def is_shared(self) -> bool:
        return os.path.isdir(self.path) and os.stat(self.path).st_ino == self.inode


class Run(NamedTuple):
    config: Any
    resolved: Resolved
    sweep_dir: Directory
    subdir: str
    # Whether no other run of the job has the same output directory.
    is_exclusive: bool
    # The exact state of the caller's random generators, for the first run of a sweep.
    random_state: dict[str, Any] | None


class Application(NamedTuple):
    context: Any
    function: Any
    singletons: Any
    seeds: dict[str, int]
    # None if the user has chosen the job's directory.
    original_cwd: Directory | None


class ImportPaths:
    """Adds directories of the job's code to `sys.path` as soon as it is unpickled."""

    def __init__(self, relative_paths: list[str]) -> None:
        self.relative_paths = relative_paths

    def __reduce__(self) -> tuple[Any, ...]:
        return _add_import_paths, (self.relative_paths,)


def output_name(number: int) -> str:
    """The directory in a task's output that replaces a sweep directory which the node lacks."""
    return f"sweep-{number}"


def execute(_: ImportPaths, application: Application, run: Run) -> Any:
    """Returns the run's `JobReturn`, or raises the run's exception so that the task fails."""
    Singleton.set_state(application.singletons)
    setup_globals()
    hydra = run.config.hydra
    original_cwd = application.original_cwd
    cwd = original_cwd.path if original_cwd and original_cwd.is_shared() else os.getcwd()
    _replay(run.resolved, hydra.runtime.cwd, cwd)
    sweep_dir = run.sweep_dir.path
    if not (run.is_exclusive and run.sweep_dir.is_shared() and os.access(sweep_dir, os.W_OK)):
        sweep_dir = os.path.join(os.environ["YARD_OUTPUT_MAP"], output_name(hydra.job.num))
    with read_write(hydra):
        hydra.sweep.dir = sweep_dir
        hydra.sweep.subdir = run.subdir
        hydra.runtime.cwd = cwd
    _seed(application.seeds, run)
    result = run_job(
        hydra_context=application.context,
        task_function=application.function,
        config=run.config,
        job_dir_key="hydra.sweep.dir",
        job_subdir_key="hydra.sweep.subdir",
    )
    _ = result.return_value
    return result


def _add_import_paths(relative_paths: list[str]) -> None:
    code = os.environ["YARD_CODE_DIR"]
    sys.path[:0] = [os.path.normpath(os.path.join(code, path)) for path in relative_paths]


def _replay(resolved: Resolved, caller_cwd: str, cwd: str) -> None:
    """Makes resolvers return the caller's results. Calls that the caller did not make run here."""

    def replaying(name: str, resolver: Any) -> Any:
        def resolve(config: Any, parent: Any, node: Any, args: Any, args_text: Any) -> Any:
            by_key = resolved.get((name, repr(args)))
            if not by_key:
                return resolver(config, parent, node, args, args_text)
            # A part of the configuration may have been copied, which changes its keys.
            value = by_key.get(node._get_full_key(None), next(iter(by_key.values())))
            # A variable such as PROJECT_ROOT moves with the original working directory.
            if name == "oc.env" and f"{value}/".startswith(f"{caller_cwd}/"):
                return cwd + value.removeprefix(caller_cwd)
            return value

        return resolve

    for name in {name for name, _ in resolved}:
        BaseContainer._resolvers[name] = replaying(name, BaseContainer._resolvers[name])


def _seed(seeds: dict[str, int], run: Run) -> None:
    # The script may have seeded a library that only a `_target_` imports later.
    for module in seeds:
        with suppress(ImportError):
            importlib.import_module(module)
    if run.random_state:
        set_state(run.random_state)
    else:
        # With the same state, the repetitions of an unseeded script would be identical.
        seed(seeds, run.config.hydra.job.num)
