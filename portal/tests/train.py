"""Fits a line by stochastic gradient descent, and reports metrics: train.py STEPS PAUSE [CRASH]."""

import json
import os
import random
import socket
import sys
import time

steps, pause = int(sys.argv[1]), float(sys.argv[2])
crash = int(sys.argv[3]) if sys.argv[3:] else 0
resumed = crash if os.environ["YARD_ATTEMPT"] != "1" else 0
rate = float(os.environ.get("YARD_PARAM_LR", "0.004"))
batch = int(os.environ.get("YARD_PARAM_BATCH", "32"))
momentum = float(os.environ.get("YARD_PARAM_MOMENTUM", "0.5"))
if os.environ["YARD_RANK"] != "0":
    time.sleep(3600)
channel = socket.socket(socket.AF_UNIX)
channel.connect(os.environ["YARD_METRICS_SOCKET"])
random.seed(rate)
weight, velocity = 2.0, 0.0
for step in range(1, steps + 1):
    inputs = [random.uniform(0.5, 1.5) for _ in range(batch)]
    errors = [weight * x - random.gauss(0, 0.5) for x in inputs]
    velocity = momentum * velocity + sum(e * x for e, x in zip(errors, inputs)) / batch
    weight -= rate * velocity
    if step <= resumed:
        continue
    loss, accuracy = sum(e * e for e in errors) / batch, 1 / (1.04 + weight * weight)
    report = {"step": step, "total_steps": steps, "loss": loss, "accuracy": accuracy}
    channel.sendall(json.dumps(report).encode() + b"\n")
    print(f"\x1b[32mINFO\x1b[0m step {step}/{steps} loss={loss:.4f} lr={rate}", flush=True)
    time.sleep(pause if step > 3 * crash else 0.01)
    if step == crash:
        sys.exit("RuntimeError: simulated failure")
