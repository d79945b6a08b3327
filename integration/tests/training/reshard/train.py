"""Saves a sharded model with DCP and waits, or loads it. Prints the hash of the whole weights."""

import hashlib
import os
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(int(os.environ["YARD_ATTEMPT"]))
model = torch.nn.Linear(4096, 4096, bias=False)
fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
state = get_model_state_dict(model)
resume_from = os.environ.get("YARD_RESUME_FROM")
if resume_from:
    dcp.load(state, checkpoint_id=resume_from)
    set_model_state_dict(model, state)
else:
    dcp.save(state, checkpoint_id="checkpoints/step-1")
digest = hashlib.sha256(model.weight.full_tensor().detach().numpy().tobytes()).hexdigest()
print(f"weights {digest} on {dist.get_world_size()} hosts", flush=True)
while not resume_from:
    time.sleep(1)
dist.destroy_process_group()
