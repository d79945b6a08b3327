# Reinforcement learning with an inference server and a trainer in one job. See docs/steps.md.
name: rl
code: .
nodes: 2
resources: { cpus: 1, memory: 256MiB }
launch: steps
outputs: { policy: { path: policy.json } }
command: bash run.sh
