"""Measures batch scoring: a Hugging Face model with a lost node, and a worker that does nothing.

Run by `scripts/bench batch`: scoring.py PROGRAM. Both variants check every item of the result.
"""

from __future__ import annotations

import importlib
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dev_cluster import dev_cluster, figure

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
NODES, TEXTS, BATCH = 4, 20_000, 100
WORDS = "a very good bad film book with no plot actors and music that I would never see again"
EMBED = """
import json, sys, torch, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model = transformers.AutoModel.from_pretrained(sys.argv[1])
for line in sys.stdin:
    batch = json.loads(line)
    with torch.inference_mode():
        states = model(**tokenizer(batch["items"], padding=True, return_tensors="pt"))[0]
    print(json.dumps({"id": batch["id"], "results": states[:, 0, 0].tolist()}), flush=True)
"""
ECHO = """
import sys
for line in sys.stdin:
    print(line.replace("items", "results", 1), end="", flush=True)
"""
ENVIRONMENT = {
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "0",
}
Yard = Callable[..., str]


def submit(yard: Yard, command: list[str], size: int) -> None:
    batch = {"items": "items.txt", "output": "out", "workers": NODES, "size": size}
    job = {"command": command, "batch": batch, "exclusive": True, "env": ENVIRONMENT}
    Path("job.json").write_text(json.dumps(job))
    yard("submit", "job.json")


def check(items: list[str], expected: list[float] | list[str]) -> None:
    with open("out/results.jsonl") as file:
        for line, item, result in zip(file, items, expected, strict=True):
            if json.loads(line) != {"item": item, "result": result}:
                sys.exit(f"expected {result} for {item}, and found {line}")


def pid_of(part: str) -> int:
    return int(Path(f"data/yard/dev/{part}.pid").read_text().split()[0])


def process_tree(pid: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(file.read_text().rsplit(")", 1)[1].split()[1])
            children.setdefault(parent, []).append(int(file.parent.name))
    tree = [pid]
    for member in tree:
        tree.extend(children.get(member, []))
    return tree


def peak_mib(pid: int) -> float:
    with suppress(OSError, IndexError):
        return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024
    return 0


def by_hand(command: list[str], texts: list[str]) -> tuple[float, list[float]]:
    """Gives each worker an equal part, and loses none. Returns the seconds and the results."""
    share, workers, start = len(texts) // NODES, [], time.monotonic()
    for part in range(NODES):
        firsts = range(part * share, (part + 1) * share, BATCH)
        lines = (json.dumps({"id": at, "items": texts[at : at + BATCH]}) for at in firsts)
        Path(f"in{part}").write_text("\n".join(lines))
        with open(f"in{part}") as source, open(f"out{part}", "w") as sink:
            workers.append(subprocess.Popen(command, stdin=source, stdout=sink))
    if any(worker.wait() for worker in workers):
        sys.exit("a worker failed")
    replies = (
        line for part in range(NODES) for line in Path(f"out{part}").read_text().splitlines()
    )
    return time.monotonic() - start, [it for line in replies for it in json.loads(line)["results"]]


def measure_model(yard: Yard) -> None:
    os.environ.update(ENVIRONMENT)
    transformers, rng = importlib.import_module("transformers"), random.Random(7)
    for kind in [transformers.AutoTokenizer, transformers.AutoModel]:
        kind.from_pretrained(MODEL).save_pretrained("model")
    texts = [" ".join([str(at), *rng.choices(WORDS.split(), k=20)]) for at in range(TEXTS)]
    Path("items.txt").write_text("\n".join(texts))
    command = [sys.executable, "-c", EMBED, "model"]
    baseline, expected = by_hand(command, texts)
    start = time.monotonic()
    submit(yard, command, BATCH)
    while (job := json.loads(yard("show", "last", "-o", "json")))["batch"]["done"] < TEXTS / 2:
        if job["state"] == "Failed":
            sys.exit(yard("why", "last"))
        time.sleep(2)
    for pid in process_tree(pid_of("n2")):
        os.kill(pid, signal.SIGKILL)
    yard("wait", "last")
    seconds = time.monotonic() - start
    check(texts, expected)
    figure("by_hand", TEXTS / baseline, "items/s")
    figure("with_a_lost_node", TEXTS / seconds, "items/s")
    figure("share", 100 * baseline / seconds, "percent")


def measure_overhead(yard: Yard, count: int) -> None:
    items = [f"/data/images/{at:08}.jpg" for at in range(count)]
    Path("items.txt").write_text("\n".join(items))
    start, peak = time.monotonic(), 0.0
    submit(yard, [sys.executable, "-c", ECHO], 1_000)
    with subprocess.Popen([sys.argv[1], "wait", "last"], stdout=subprocess.DEVNULL) as waiting:
        while waiting.poll() is None:
            trees = [process_tree(pid_of(f"n{node + 1}")) for node in range(NODES)]
            peak = max(peak, *(sum(map(peak_mib, tree)) for tree in trees))
            time.sleep(0.1)
    figure(f"noop_{count}", time.monotonic() - start, "s")
    figure(f"noop_{count}_node_memory", peak, "MiB")
    figure(f"noop_{count}_coordinator_memory", peak_mib(pid_of("coordinator")), "MiB")
    check(items, items)


def main() -> None:
    for count in [100_000, 1_000_000, 10_000_000]:
        with dev_cluster(sys.argv[1], NODES) as yard:
            measure_overhead(yard, count)
    with dev_cluster(sys.argv[1], NODES) as yard:
        measure_model(yard)


if __name__ == "__main__":
    main()
