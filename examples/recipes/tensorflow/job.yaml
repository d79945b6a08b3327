name: tensorflow
code: .
python: requirements.txt
resources: {cpus: 1, memory: 2GiB}
checkpoint: {path: checkpoints}
command: python3 train.py
