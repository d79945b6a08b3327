"""The Hydra launcher: `python train.py -m lr=0.1,0.01 hydra/launcher=yard`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hydra.core.config_store import ConfigStore
from hydra.core.singleton import Singleton
from hydra.core.utils import configure_log, run_job, setup_globals
from hydra.plugins.launcher import Launcher
from omegaconf import OmegaConf, open_dict

_FIELDS = [
    "gpus",
    "cpus",
    "memory",
    "image",
    "code",
    "python",
    "queue",
    "time_limit",
    "max_running",
]
# `job` takes any other field. A dataclass would make the nodes import this plugin.
_SETTINGS: dict[str, Any] = {
    "_target_": f"{__name__}.YardLauncher",
    **dict.fromkeys(_FIELDS),
    "job": {},
}
ConfigStore.instance().store(group="hydra/launcher", name="yard", node=_SETTINGS)


class YardLauncher(Launcher):
    def __init__(self, **settings: Any) -> None:
        fields: Any = OmegaConf.to_container(OmegaConf.create(settings), resolve=True)
        others = fields.pop("job")
        self.fields = {"name": "hydra", **fields, **others}

    def setup(self, *, hydra_context: Any, task_function: Any, config: Any) -> None:
        self.context, self.function, self.config = hydra_context, task_function, config

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> list[Any]:
        # Hydra imports this plugin in every application.
        from yardwork._map import run_each
        from yardwork._program import Program

        setup_globals()
        configure_log(self.config.hydra.hydra_logging, self.config.hydra.verbose)
        configs = []
        for number, overrides in enumerate(job_overrides, initial_job_idx):
            configs.append(
                self.context.config_loader.load_sweep_config(self.config, list(overrides))
            )
            with open_dict(configs[-1]):
                configs[-1].hydra.job.id = configs[-1].hydra.job.num = number
        run = _remote_function(self.context, self.function)
        fields = dict(self.fields)
        max_running = fields.pop("max_running")
        outcomes = run_each(Program([]), run, configs, max_running, fields, self._collect)
        for outcome in outcomes:
            if outcome.error:
                raise outcome.error
        return [outcome.value for outcome in outcomes]

    def _collect(self, output: Path) -> None:
        if (output / "sweep").is_dir():
            shutil.copytree(
                output / "sweep",
                self.config.hydra.sweep.dir,
                symlinks=True,
                copy_function=_copy,
                dirs_exist_ok=True,
            )


def _copy(source: str, target: str) -> None:
    """Runs may share a directory. Hydra then appends to their log."""
    with open(source, "rb") as old, open(target, "ab" if target.endswith(".log") else "wb") as new:
        shutil.copyfileobj(old, new)


def _remote_function(context: Any, function: Any) -> Any:
    """A closure is pickled by value, so the nodes need Hydra but not this plugin."""
    state = Singleton.get_state()
    state["instances"] = {
        kind: it for kind, it in state["instances"].items() if kind is not ConfigStore
    }

    def run(config: Any) -> Any:
        Singleton.set_state(state)
        setup_globals()
        config.hydra.sweep.dir = os.path.join(os.environ["YARD_OUTPUT_MAP"], "sweep")
        config.hydra.runtime.cwd = os.getcwd()
        result = run_job(
            hydra_context=context,
            task_function=function,
            config=config,
            job_dir_key="hydra.sweep.dir",
            job_subdir_key="hydra.sweep.subdir",
        )
        _ = result.return_value  # It raises the exception of a failed run.
        return result

    return run
