name: tensorflow
code: .
python: requirements.txt
nodes: 2
resources: {cpus: 1, memory: 2GiB}
launch: tensorflow
checkpoint: {path: checkpoints}
command: python3 train.py
