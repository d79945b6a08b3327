"""`YardCallback` for Lightning, under either of its package names."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from . import runtime

_is_unified = "lightning" in sys.modules or (
    "pytorch_lightning" not in sys.modules and find_spec("lightning")
)
_Callback: Any = import_module("lightning.pytorch" if _is_unified else "pytorch_lightning").Callback


class YardCallback(_Callback):
    """Reports logged metrics, and saves a checkpoint when the cluster requests one.

    Resume with `trainer.fit(model, ckpt_path=yardwork.resume_from())`.
    """

    def __init__(self) -> None:
        self._step = 0
        self._reported: dict[str, Any] = {}
        self._reported_step = -1

    def on_train_start(self, trainer: Any, module: Any) -> None:
        self._step = trainer.global_step

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        # Gradients that are still being accumulated are in no checkpoint.
        if trainer.global_step != self._step:
            self._step = trainer.global_step
            self._save_on_request(trainer)

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if (
            trainer.global_step != self._step
            and trainer.global_step % max(trainer.log_every_n_steps, 1) == 0
        ):
            self._report(trainer)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        self._report(trainer)

    on_train_epoch_end = on_train_end = on_test_end = on_validation_end

    def _report(self, trainer: Any) -> None:
        # Every rank reads the metrics, since that may synchronize them.
        metrics = dict(trainer.callback_metrics)
        new = {name: it for name, it in metrics.items() if self._reported.get(name) is not it}
        if trainer.global_step == self._reported_step:
            # The end of an epoch repeats the values of its last step as new tensors.
            old = {name: float(it) for name, it in self._reported.items()}
            new = {name: it for name, it in new.items() if float(it) != old.get(name)}
        self._reported, self._reported_step = metrics, trainer.global_step
        if new and trainer.is_global_zero and not trainer.sanity_checking:
            total = trainer.max_steps if trainer.max_steps > 0 else None
            runtime.report(new, step=trainer.global_step, total_steps=total)

    def _save_on_request(self, trainer: Any) -> None:
        directory = runtime.checkpoint_dir()
        if directory and trainer.strategy.broadcast(runtime.checkpoint_requested()):
            path = os.path.join(directory, f"step={trainer.global_step}.ckpt")
            trainer.save_checkpoint(path, weights_only=False)
            if trainer.is_global_zero:
                runtime.report_checkpoint(path, trainer.global_step)
            trainer.strategy.barrier()
