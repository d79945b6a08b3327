"""Fits a small network to synthetic data, with Lightning. Nothing is downloaded."""

import argparse
import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset


class Regression(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)
        )

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, targets = batch
        return torch.nn.functional.mse_loss(self.layers(inputs), targets)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output_dir", default="checkpoints")
    parser.add_argument("--num_nodes", type=int, default=1)
    parser.add_argument("--max_epochs", type=int, default=8)
    parser.add_argument("--ckpt_path")
    args = parser.parse_args()

    lightning.seed_everything(0)
    inputs = torch.randn(1600, 16)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=1,
        num_nodes=args.num_nodes,
        max_epochs=args.max_epochs,
        callbacks=[ModelCheckpoint(dirpath=args.output_dir, save_last=True)],
        logger=False,
        enable_progress_bar=False,
    )

    last = os.path.join(args.output_dir, "last.ckpt")
    checkpoint = args.ckpt_path or (last if os.path.exists(last) else None)
    print(f"resuming from {checkpoint}")
    trainer.fit(Regression(), DataLoader(data, batch_size=16, shuffle=True), ckpt_path=checkpoint)
    trainer.save_checkpoint("model/final.ckpt")


if __name__ == "__main__":
    main()
