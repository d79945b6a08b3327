# The tests add `checkpoint` and `command`.
name: sharded
code: .
nodes: 2
resources: { cpus: 1, memory: 128MiB }
launch: torch
