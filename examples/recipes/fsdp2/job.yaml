name: fsdp2
code: .
python: requirements.txt
nodes: 2
ranks_per_node: 1
resources: {cpus: 1, memory: 2GiB}
launch: torch
checkpoint: {path: checkpoints, resume_args: --resume $YARD_RESUME_FROM}
command: python3 train.py
