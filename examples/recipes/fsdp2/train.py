"""Trains a small network with FSDP2, and saves it with torch.distributed.checkpoint (DCP)."""

import argparse
import shutil

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard  # type: ignore[attr-defined, unused-ignore]

STEPS_PER_SAVE = 500


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10_000)
    parser.add_argument("--resume", help="the directory of a checkpoint")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters())

    last_step = 0
    if args.resume:
        weights, moments = get_state_dict(model, optimizer)
        state = {"model": weights, "optimizer": moments, "step": torch.tensor(0)}
        dcp.load(state, checkpoint_id=args.resume)
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        last_step = int(state["step"])
    print(f"starting at step {last_step}")

    for step in range(last_step + 1, args.steps + 1):
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        inputs = torch.randn(16, 32)
        loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % STEPS_PER_SAVE == 0:
            weights, moments = get_state_dict(model, optimizer)
            state = {"model": weights, "optimizer": moments, "step": torch.tensor(step)}
            dcp.save(state, checkpoint_id=f"checkpoints/step-{step}")
            if dist.get_rank() == 0:
                print(f"step {step} loss {loss.item():.4f}")
                shutil.rmtree(f"checkpoints/step-{step - 2 * STEPS_PER_SAVE}", ignore_errors=True)
    whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    if dist.get_rank() == 0:
        torch.save(whole, "checkpoints/model.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
