"""Runs each batch of a Hydra sweep as a job, with a task per run."""

from __future__ import annotations

import copy
import functools
import logging
import os
import shutil
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import cloudpickle
from hydra.core.config_store import ConfigStore
from hydra.core.singleton import Singleton
from hydra.core.utils import (
    JobReturn,
    JobStatus,
    configure_log,
    filter_overrides,
    setup_globals,
)
from omegaconf import OmegaConf, open_dict, read_write

from .._credentials import secret_name
from .._errors import InvalidError
from .._function import _random
from .._function._intent import Intent
from .._map._run import run_each
from .._program import Program
from . import project, resolvers, task
from .resolvers import Recording

log = logging.getLogger(__name__)
cloudpickle.register_pickle_by_value(task)
cloudpickle.register_pickle_by_value(_random)


class Sweep:
    def __init__(self, settings: dict[str, Any], context: Any, function: Any, config: Any) -> None:
        fields = {"name": "hydra", **settings, **settings["job"]}
        del fields["job"]
        self._max_running = fields.pop("max_running")
        self._node_resolvers = fields.pop("node_resolvers")
        self._fields = {name: value for name, value in fields.items() if value is not None}
        self._context = context
        self._function = function
        self._config = config
        self._printed: set[str] = set()

    def launch(self, overrides: Sequence[Sequence[str]], first_number: int) -> list[JobReturn]:
        """Returns a `JobReturn` per run, even if the run's task was killed."""
        setup_globals()
        configure_log(self._config.hydra.hydra_logging, self._config.hydra.verbose)
        os.makedirs(self._config.hydra.sweep.dir, exist_ok=True)
        log.info("Launching %d jobs on Trainyard", len(overrides))
        configs = [self._load(*numbered) for numbered in enumerate(overrides, first_number)]
        variables = [*self._fields.get("env", {}), *self._fields.get("secrets", {})]
        recordings = [
            resolvers.record(config, self._node_resolvers, variables) for config in configs
        ]
        for recording in recordings:
            self._check_credentials(recording)
            self._report(recording)
        runs = _plan_runs(configs, recordings)
        targets = {target for recording in recordings for target in recording.targets}
        outcomes = run_each(
            Program([]),
            self._remote_function(targets),
            runs,
            self._max_running,
            {**self._fields, "code": self._code} if self._code else self._fields,
            functools.partial(_collect, runs),
        )
        return [
            _job_return(run, outcome.value, outcome.error)
            for run, outcome in zip(runs, outcomes, strict=True)
        ]

    @functools.cached_property
    def _code(self) -> Path | None:
        if "code" in self._fields:
            return Path(self._fields["code"]).resolve()
        if "workdir" in self._fields:
            return None
        return project.default_code(Path(self._config.hydra.sweep.dir))

    def _load(self, number: int, overrides: Sequence[str]) -> Any:
        log.info("\t#%d : %s", number, " ".join(filter_overrides(overrides)))
        config = self._context.config_loader.load_sweep_config(self._config, list(overrides))
        with open_dict(config):
            config.hydra.job.id = str(number)
            config.hydra.job.num = number
        return config

    def _remote_function(self, targets: set[str]) -> Any:
        seeds = _random.draw_seeds()
        project.import_targets(targets, self._code)
        singletons = Singleton.get_state()
        # Its entries would make the nodes import every plugin.
        singletons["instances"].pop(ConfigStore, None)
        has_own_directory = self._fields.keys() & {"code", "workdir"}
        original_cwd = None if has_own_directory else _directory(os.getcwd())
        application = task.Application(
            self._context, self._function, singletons, seeds, original_cwd
        )
        paths = task.ImportPaths(project.import_paths(self._code) if self._code else [])
        return functools.partial(task.execute, paths, application)

    def _check_credentials(self, recording: Recording) -> None:
        for name, *_ in Intent(self._fields).environment(recording.credentials)[1]:
            secret, job = secret_name(name), "+hydra.launcher.job"
            raise InvalidError(
                f"cannot send {name} to the runs: it looks like a credential",
                f"run `yard secret set {secret}`, and add '{job}.secrets.{name}={{secret:{secret},"
                f"as:env}}'; if the runs do not need it, add '{job}.may_differ=[{name}]'",
            )

    def _report(self, recording: Recording) -> None:
        """Prints each message once per sweep."""
        messages = [
            f"note: ${{{name}:...}} is resolved on this machine; to resolve it on the nodes, "
            f"add 'hydra.launcher.node_resolvers=[{name}]'"
            for name, _ in recording.resolved
            if resolvers.is_custom(name)
        ]
        for message in messages:
            if message not in self._printed:
                self._printed.add(message)
                print(message, file=sys.stderr)


def _plan_runs(configs: list[Any], recordings: list[Recording]) -> list[task.Run]:
    outputs = [Path(os.path.abspath(Path(each.sweep_dir, each.subdir))) for each in recordings]
    run_counts = Counter(outputs)
    runs = []
    for config, recording, output in zip(configs, recordings, outputs, strict=True):
        # `subdir` may be absolute, or start with `..`.
        root = recording.sweep_dir if output.is_relative_to(recording.sweep_dir) else str(output)
        os.makedirs(root, exist_ok=True)
        runs.append(
            task.Run(
                config=config,
                resolved=recording.resolved,
                sweep_dir=_directory(root),
                subdir=str(output.relative_to(root)),
                is_exclusive=run_counts[output] == 1,
                random_state=_random.get_state() if config.hydra.job.num == 0 else None,
            )
        )
    return runs


def _directory(path: str) -> task.Directory:
    return task.Directory(path, os.stat(path).st_ino)


def _collect(runs: list[task.Run], output: Path) -> None:
    """Copies the files of a run that could not write to the sweep directory itself."""
    for source in output.glob("sweep-*"):
        run = next(run for run in runs if task.output_name(run.config.hydra.job.num) == source.name)
        _merge(source, Path(run.sweep_dir.path))


def _merge(source: Path, target: Path) -> None:
    """Runs may share a directory. The last one's files then remain, and all append to the log."""
    if source.is_dir() and not source.is_symlink():
        target.mkdir(parents=True, exist_ok=True)
        for entry in source.iterdir():
            _merge(entry, target / entry.name)
    elif source.suffix == ".log" and source.is_file():
        with source.open("rb") as lines, target.open("ab") as log_file:
            shutil.copyfileobj(lines, log_file)
    else:
        target.unlink(missing_ok=True)
        shutil.copy(source, target, follow_symlinks=False)


def _job_return(run: task.Run, result: JobReturn | None, error: Exception | None) -> JobReturn:
    """The result of a run, with the paths of this machine."""
    config = copy.deepcopy(run.config)
    output_dir = os.path.normpath(os.path.join(run.sweep_dir.path, run.subdir))
    with read_write(config.hydra), open_dict(config.hydra):
        config.hydra.runtime.output_dir = output_dir
    if result is None:
        result = JobReturn(
            overrides=list(config.hydra.overrides.task),
            cfg=OmegaConf.masked_copy(config, [key for key in config if key != "hydra"]),
            task_name=config.hydra.job.name,
            status=JobStatus.FAILED,
        )
        result.return_value = error
        has_changed_directory = bool(config.hydra.job.chdir)
    else:
        # The default of `chdir` depends on Hydra's version and on `version_base`.
        node_output_dir = result.hydra_cfg.hydra.runtime.output_dir
        has_changed_directory = os.path.normpath(result.working_dir) == node_output_dir
    result.hydra_cfg = OmegaConf.masked_copy(config, "hydra")
    # As in `HydraConfig`, so that interpolations find the application's keys.
    result.hydra_cfg.hydra._set_parent(config)
    result.working_dir = output_dir if has_changed_directory else os.getcwd()
    return result
