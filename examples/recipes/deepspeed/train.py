"""Trains a small network with DeepSpeed ZeRO stage 2, and saves it with save_checkpoint."""

import argparse
import shutil

import deepspeed
import torch

STEPS_PER_SAVE = 200
CONFIG = {
    "train_micro_batch_size_per_gpu": 16,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000},
    # The nodes share no directory, so each of them writes the weights and the file `latest`.
    "checkpoint": {"use_node_local_storage": True},
}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10_000)
    parser.add_argument("--local_rank", type=int, help="set by the deepspeed launcher")
    args = parser.parse_args()

    # On CPUs, DeepSpeed would compile this operator, which only helps ranks on the same node.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=CONFIG)
    engine.load_checkpoint("checkpoints")
    print(f"starting at step {engine.global_steps}")

    for step in range(engine.global_steps + 1, args.steps + 1):
        torch.manual_seed(step * engine.world_size + engine.global_rank)
        inputs = torch.randn(16, 32).to(engine.device)
        loss = (engine(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        engine.backward(loss)
        engine.step()
        if step % STEPS_PER_SAVE == 0:
            engine.save_checkpoint("checkpoints")
            if engine.global_rank == 0:
                print(f"step {step} loss {loss.item():.4f}")
                older = f"checkpoints/global_step{step - 2 * STEPS_PER_SAVE}"
                shutil.rmtree(older, ignore_errors=True)
    if engine.global_rank == 0:
        torch.save(model.state_dict(), "checkpoints/model.pt")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
