"""The Hydra launcher: `python train.py -m lr=0.1,0.01 hydra/launcher=yard`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hydra.core.config_store import ConfigStore
from hydra.plugins.launcher import Launcher
from omegaconf import OmegaConf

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
    "node_resolvers": [],
}
ConfigStore.instance().store(group="hydra/launcher", name="yard", node=_SETTINGS)


class YardLauncher(Launcher):
    def __init__(self, **settings: Any) -> None:
        self.settings: Any = OmegaConf.to_container(OmegaConf.create(settings), resolve=True)

    def setup(self, *, hydra_context: Any, task_function: Any, config: Any) -> None:
        # Hydra imports this plugin in every application, so the SDK is imported only here.
        from yardwork._hydra.sweep import Sweep

        self.sweep = Sweep(self.settings, hydra_context, task_function, config)

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> list[Any]:
        return self.sweep.launch(job_overrides, initial_job_idx)
