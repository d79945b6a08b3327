"""The rows of the survey that run commands, with the CLI and with Slurm's commands.

The baseline is HyperQueue if $HQ names its program. Otherwise it is the same processes without a
scheduler.
"""

from __future__ import annotations

import hashlib
import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from peer_hq import hyperqueue
from survey_row import Row, repeated, shell, shell_row

# A task logs a line, reports a metric and writes a result. A baseline writes the metric to its log.
TASK = """set -e
echo "task ${YARD_TASK_INDEX:-$HQ_TASK_ID} $YARD_PARAM_X"
if [ "$YARD_JOB_ID" ]; then yard report loss=0.5; else echo loss=0.5; fi
echo 0.5 >"${YARD_OUTPUT_OUT:-results}/$HQ_TASK_ID.txt"
"""
WITH_CODE = "--code code --outputs out"


def write_code() -> None:
    """A project of 40 files."""
    Path("code/lib").mkdir(parents=True)
    Path("code/task.sh").write_text(TASK)
    for number in range(39):
        Path(f"code/lib/module{number}.py").write_text(f"VALUE = {number}\n" * 200)


def rows() -> Iterator[Row]:
    if program := os.environ.get("HQ"):
        with hyperqueue(program) as words:
            yield from _rows(shlex.join(words))
    else:
        yield from _rows(None)


def _rows(hq: str | None) -> Iterator[Row]:
    peer = "hq" if hq else "processes"

    # `hq submit --wait` can hang if the job finishes at once.
    wait = f"{hq} job wait last" if hq else ":"

    def tasks(count: int, command: str) -> str:
        start = "cd $(mktemp -d -p .); mkdir results;"
        if hq:
            return f"{start} {hq} submit --array 1-{count} -- {command}; {wait}"
        each = shlex.quote(f"HQ_TASK_ID=$0 {command} >$0.out")
        return f"{start} seq {count} | xargs -P $(nproc) -n 1 sh -c {each}"

    task = f"sh {os.getcwd()}/code/task.sh"
    arrays = {
        "empty": ("-- true", "true"),
        "reporting": ("-- sh -c 'yard report loss=0.5'", "sh -c 'echo loss=0.5'"),
        "full": (f"{WITH_CODE} -- sh task.sh", task),
    }
    if os.getuid() == 0:
        arrays["image"] = (f"--image {_write_image()} {arrays['full'][0]}", task)
    for kind, (arguments, command) in arrays.items():
        yield shell_row(f"{kind}_job", f"yard run {arguments}", peer, tasks(1, command))
        array = f"yard submit --wait --array 1-500 {arguments}"
        yield shell_row(f"{kind}_tasks_500", array, peer, tasks(500, command))
    for count in [8, 200]:
        search = f"{{x: 0.0..1.0, metric: loss, goal: min, samples: {count}}}"
        trials = f"yard submit --wait --set 'search={search}' {arrays['full'][0]}"
        yield shell_row(f"search_trials_{count}", trials, peer, tasks(count, task))
    one = f"{hq} submit --stdout none --stderr none" if hq else ""
    singles = repeated(100, f"{one} /bin/true") + f"; {wait}"
    submissions = repeated(100, "job=$(yard submit -- true)") + "; yard wait $job"
    yield shell_row("submissions_100", submissions, peer, singles)
    batch = repeated(100, "job=$(sbatch --parsable -o /dev/null --wrap true)") + "; yard wait $job"
    yield shell_row("sbatch_100", batch, peer, singles)
    # The CLI of HyperQueue has no dependencies between jobs, and waiting for each would be unfair.
    in_turn = "processes", repeated(50, "/bin/true")
    chain = repeated(50, "job=$(yard submit ${job:+--after $job} -- true)") + "; yard wait $job"
    yield shell_row("after_chain_50", chain, *in_turn)
    singleton = "job=$(sbatch --parsable -o /dev/null -J one -d singleton --wrap true)"
    yield shell_row("singletons_50", repeated(50, singleton) + "; yard wait $job", *in_turn)
    yield shell_row("srun", "srun true", peer, tasks(1, "true"))
    for count in [100, 1_000_000]:
        lines = f"seq -f 'step %g loss 0.5' {count}"
        yield shell_row(f"log_lines_{count}", f"yard run -- {lines}", "pipe", f"{lines} | tee log")
    for count in [1, 200]:
        save = f"mkdir -p out; head -c {count}M /dev/urandom >out/model.pt"
        job = f"yard run --code code --checkpoint --outputs ./out -- '{save}'"
        copies = f"{save}; " + repeated(2, "cp out/model.pt out/$i") + "; sync out/*"
        yield shell_row(f"protected_model_{count}_mib", job, "flushed_copies", copies)


def _write_image() -> str:
    """An image with this machine's `sh`."""
    Path("image").mkdir()
    shell("tar -chf image/layer.tar /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*')")
    digest = "sha256:" + hashlib.sha256(Path("image/layer.tar").read_bytes()).hexdigest()
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
    layers = {"type": "layers", "diff_ids": [digest]}
    config = {"os": "linux", "architecture": architecture, "rootfs": layers}
    text = json.dumps(config).encode()
    config_name = f"{hashlib.sha256(text).hexdigest()}.json"
    Path("image", config_name).write_bytes(text)
    manifest = [{"Config": config_name, "Layers": ["layer.tar"]}]
    Path("image/manifest.json").write_text(json.dumps(manifest))
    shell(f"tar -cf image.tar -C image {config_name} manifest.json layer.tar")
    return f"docker-archive:{os.getcwd()}/image.tar"
