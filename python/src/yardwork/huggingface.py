"""`YardCallback` for the Hugging Face Trainer."""

from __future__ import annotations

import os
from numbers import Real
from typing import Any

import torch
from transformers import TrainerCallback

from . import runtime


class YardCallback(TrainerCallback):
    """Reports logged metrics and saved checkpoints, and saves when the cluster requests it.

    Set `output_dir` to `yardwork.checkpoint_dir()`, and resume with
    `trainer.train(resume_from_checkpoint=yardwork.resume_from())`.
    """

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        directory = runtime.checkpoint_dir()
        if directory and not f"{os.path.abspath(args.output_dir)}/".startswith(
            os.path.join(directory, "")
        ):
            raise ValueError(
                f"output_dir is {args.output_dir}, where the next attempt may not find its "
                "checkpoints; set it to yardwork.checkpoint_dir()"
            )

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        if state.is_world_process_zero:
            numbers = {name: it for name, it in (logs or {}).items() if isinstance(it, Real)}
            runtime.report(numbers, step=state.global_step, total_steps=state.max_steps or None)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if runtime.checkpoint_dir():
            # The request reaches the nodes at different times, so rank 0 decides for all.
            requested = [runtime.checkpoint_requested()]
            if _is_distributed():
                torch.distributed.broadcast_object_list(requested)
            control.should_save |= requested[0]

    # A search pauses a trial right after its evaluation.
    on_evaluate = on_step_end

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not runtime.checkpoint_dir():
            return
        if _is_distributed():
            torch.distributed.barrier()
        if state.is_world_process_zero:
            path = os.path.join(args.output_dir, f"checkpoint-{state.global_step}")
            runtime.report_checkpoint(path, state.global_step)


def _is_distributed() -> bool:
    return bool(torch.distributed.is_available() and torch.distributed.is_initialized())
