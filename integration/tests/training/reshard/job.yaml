name: reshard
code: .
nodes: 4..6
ranks_per_node: 1
resources: {cpus: 0.2, memory: 2GiB}
launch: torch
checkpoint: {path: checkpoints, restore: own}
retry: {backoff: 0s..0s}
command: python3 train.py
