name: deepspeed
code: .
python: requirements.txt
nodes: 2
resources: {cpus: 1, memory: 3GiB}
launch: deepspeed
checkpoint: {path: checkpoints}
command: deepspeed train.py
