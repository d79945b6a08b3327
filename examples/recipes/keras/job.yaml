name: keras
code: .
python: requirements.txt
resources: {cpus: 1, memory: 2GiB}
checkpoint: {path: [backup, model.keras]}
command: python3 train.py
