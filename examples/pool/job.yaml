# The job of scripts/demo-pool, which submits it with --code and sets STORE.
name: rings
nodes: 2
resources: { cpus: 1, memory: 128MiB }
launch: torch # provides the rendezvous address; the program needs no PyTorch
# Checkpoints go to the object store at $STORE, so nothing is written to this directory, and
# the warnings of `yard submit` about it do not apply.
checkpoint: { dir: /checkpoints }
outputs: { model: { path: model.json } }
command: |
  read -r STARTED _ </proc/uptime
  STARTED=$STARTED exec python3 train.py
