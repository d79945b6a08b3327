name: cntk
code: .
python: environment.yml
nodes: 2
resources: {cpus: 1, memory: 1GiB}
launch: cntk
prepare: bash link-libraries.sh
env: {LD_LIBRARY_PATH: lib}
checkpoint: {path: checkpoints}
command: python3 train.py
