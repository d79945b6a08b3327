"""A training with NCCL that hangs or pauses: `train.py EVENT`."""

from __future__ import annotations

import importlib
import os
import sys
import time
from typing import Any

torch = importlib.import_module("torch")
dist = importlib.import_module("torch.distributed")

EVENT = sys.argv[1]
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
STEP_COUNT = 20
WORKER_COUNT = 8
PAUSE_S = 60
WIDTH = 2048


class Samples:
    def __len__(self) -> int:
        return STEP_COUNT

    def __getitem__(self, index: int) -> Any:
        while EVENT == "loader" and RANK == WORLD_SIZE - 1 and index == STEP_COUNT - 1:
            time.sleep(1)
        return torch.randn(WIDTH)


def pipeline(batch: Any) -> None:
    """Passes a batch through all ranks. The second time, the GPU of the first one hangs."""
    for hangs in (False, True):
        if RANK > 0:
            dist.recv(batch, RANK - 1)
        elif hangs:
            torch.cuda._sleep(1 << 60)
        if RANK < WORLD_SIZE - 1:
            dist.send(batch, RANK + 1)
        batch.sum().item()


def evaluate(model: Any) -> None:
    """Queues more kernels than the driver accepts, so that the rank waits inside PyTorch."""
    end, batch = time.monotonic() + PAUSE_S, torch.randn(8 * WIDTH, WIDTH, device="cuda")
    with torch.no_grad():
        while time.monotonic() < end:
            model(batch)


def main() -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    blocks = [(torch.nn.Linear(WIDTH, WIDTH), torch.nn.LayerNorm(WIDTH)) for _ in range(24)]
    model = torch.nn.Sequential(*(layer for block in blocks for layer in block)).cuda()
    if EVENT == "initialization" and RANK == 0:
        time.sleep(PAUSE_S)
    for step, batch in enumerate(torch.utils.data.DataLoader(Samples(), num_workers=WORKER_COUNT)):
        loss = model(batch.cuda()).sum().detach()
        dist.all_reduce(loss)
        print(f"step {step + 1} loss {loss.item():.3f}", flush=True)
        time.sleep(0.2)
    batch = torch.randn(64, WIDTH, device="cuda")
    if EVENT == "pipeline":
        pipeline(batch)
    elif EVENT == "evaluation":
        evaluate(model)
    elif EVENT == "compilation":
        torch.compile(model)(batch).sum().backward()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
