"""Trains one weight with Lightning's DDP. The first run pauses after two epochs, for a signal."""

import json
import os
import socket
import time
from pathlib import Path

import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.first_step = 0

    def configure_optimizers(self) -> object:
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def on_train_start(self) -> None:
        self.first_step = self.global_step

    def on_train_epoch_start(self) -> None:
        # Lightning's handler calls collectives, so no rank may be inside another one.
        if self.current_epoch == 2 and "SLURM_RESTART_COUNT" not in os.environ:
            Path(f"paused-{self.global_rank}").touch()
            while not self.trainer.received_sigterm:
                time.sleep(0.1)
            raise SystemExit(1)

    def training_step(self, batch: object) -> object:
        # The gradients are -1 and -2, so their average adds 1.5 to the weight.
        return -(self.global_rank + 1) * self.weight.sum()


def main() -> None:
    model = Model()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=2,
        devices=1,
        max_steps=4,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.zeros(2, 1)))
    result = {
        "host": socket.gethostname(),
        "steps": [model.first_step, trainer.global_step],
        "weight": model.weight.item(),
    }
    Path(f"result-{trainer.global_rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
