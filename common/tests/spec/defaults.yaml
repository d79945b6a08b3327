version: 1
name: train
workspace: default
experiment: null
labels: {}
annotations: {}
queue: default
pool: null
priority: normal
time_limit: null
not_before: null
after: { ok: [], any: [], failed: [], each: [] }
singleton: false
hold: false
preemptible: null
nodes: 1
ranks_per_node: auto
resources:
  cpus: auto
  memory: auto
  gpus: { count: 0, model: [], memory: 0B, visible: node, ids: auto }
  mig: null
  disk: null
exclusive: false
spot: null
place: { labels: {}, exclude_nodes: [], only_nodes: [], within: null, prefer: null }
spares: 0
regrow_after: 10m
any_of: []
launch: plain
launch_options: { mpi: null, bind: null, interface: null, backend: null, port: null }
command: python3 train.py
args: []
shell: null
roles: []
prepare: null
prepare_timeout: 15m
preflight: false
python: null
code: null
workdir: null
env: {}
inherit_env: []
secrets: {}
umask: "0022"
limits: { nofile: max, memlock: max, core: 0, stack: null, pids: null }
image: null
mounts: []
inputs: {}
outputs: {}
logs: { dir: null, max_per_rank: 1GiB, keep: 14d, mask_secrets: false }
metrics: null
tracker: null
checkpoint: null
isolation: fenced
retry: { infra: 20, user: 0, preempted: unlimited, backoff: 10s..5m, on: {} }
stop: { signal: TERM, grace: 30s, to: main }
auto_resume: null
stall: { warn: 10m, kill: none }
array: null
sweep: null
search: null
batch: null
notify: []
skip_checks: []
retry_of: null
