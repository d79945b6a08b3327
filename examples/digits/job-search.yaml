# Tunes the network, and downloads the best model: yard run examples/digits/job-search.yaml --fetch
name: tune
code: .
resources: {cpus: 1, memory: 512MiB}
outputs: {model: {path: model}}
command: /usr/bin/python3 tune.py
search:
  lr: log 1e-4..1.0
  momentum: 0.0..0.99
  batch: [32, 64, 128]
  pass: flags
  method: tpe
  samples: 60
  metric: accuracy
  goal: max
  early_stop: {min_steps: 1}
