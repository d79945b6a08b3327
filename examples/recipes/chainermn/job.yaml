name: chainermn
code: .
python: {file: requirements.txt, preinstall: [setuptools, wheel, numpy]}
nodes: 2
resources: {cpus: 1, memory: 1GiB}
launch: chainer
checkpoint: {path: checkpoints}
command: python3 train.py
