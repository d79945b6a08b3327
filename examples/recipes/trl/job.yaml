name: trl
code: .
python: requirements.txt
resources: {cpus: 1, memory: 3GiB}
checkpoint: {path: out, resume_args: --resume_from_checkpoint $YARD_RESUME_FROM}
command: python3 train.py
