"""A training with NCCL in which the last rank sleeps instead of joining an all-reduce."""

import importlib
import os
import time

HANG_STEP = 20


def main() -> None:
    torch = importlib.import_module("torch")
    dist = importlib.import_module("torch.distributed")
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    numbers = torch.zeros(1024, device="cuda")
    for step in range(HANG_STEP + 1):
        if step == HANG_STEP and dist.get_rank() == dist.get_world_size() - 1:
            time.sleep(3600)
        dist.all_reduce(numbers)
        torch.cuda.synchronize()
        print(f"step {step}", flush=True)


if __name__ == "__main__":
    main()
