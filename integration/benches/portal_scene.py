"""The jobs and nodes of the portal benchmark, and the address of every page that shows them."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

Yard = Callable[..., str]

VALUES = 5_000
TRIAL = f"""import os, socket
rate, channel = float(os.environ["YARD_PARAM_LR"]), socket.socket(socket.AF_UNIX)
channel.connect(os.environ["YARD_METRICS_SOCKET"])
line = b'{{"step":%d,"loss":%f}}\\n'
channel.sendall(b"".join(line % (n, 1 / (1 + n * rate)) for n in range(1, {VALUES} + 1)))
"""
# Nested progress bars, as tqdm prints them: 40 MB, which a terminal shows as two lines.
PROGRESS_BARS = r"""
for n in range(600_000):
    print(f"\n\rbatch {n}/600000 |{'#' * (n // 20_000):30}| loss=0.123\x1b[A", end="")
"""
# A long lease keeps the simulated nodes up while the viewers use all cores.
FLEET_LEASE_MS = 30_000
GANG_NODES = 16
PAGES_WITHOUT_PARAMETERS = [
    "audit",
    "cluster",
    "events",
    "experiments",
    "jobs",
    "login",
    "nodes",
    "pools",
    "queues",
    "quotas",
    "reservations",
    "submit",
    "token",
    "usage",
    "users",
    "volumes",
    "workspaces",
]


@dataclass
class FinishedJobs:
    """The ids of the jobs that have run on the two real nodes."""

    search: str
    log: str
    progress_bars: str
    array: str
    outputs: str
    failed: str


def submit(yard: Yard, command: str, **fields: object) -> str:
    Path("job.json").write_text(json.dumps({"command": command, "pool": "default"} | fields))
    return yard("submit", "job.json")


def allow_long_leases(yard: Yard) -> None:
    yard("dev", "stop")
    config = Path(os.environ["XDG_DATA_HOME"], "yard/dev/coordinator.toml")
    config.write_text(f"longest_lease_ms = {FLEET_LEASE_MS}\n{config.read_text()}")
    yard("dev", "--detach")


def run_jobs(yard: Yard, trials: int, tasks: int, log_size: str) -> FinishedJobs:
    Path("trial.py").write_text(TRIAL)
    Path("progress_bars.py").write_text(PROGRESS_BARS)
    space = {"lr": "log 1e-4..1", "b": [1, 2, 4]}
    line = "step 1234 loss 0.1234 lr 0.0003 tokens 123456789"
    jobs = FinishedJobs(
        search=submit(
            yard,
            "/usr/bin/python3 -S trial.py",
            search=space | {"samples": trials, "metric": "loss", "goal": "min"},
            resources={"cpus": 1},
        ),
        log=submit(yard, f"yes '{line}' | head -c {log_size}; echo needle"),
        progress_bars=submit(yard, "/usr/bin/python3 -S progress_bars.py"),
        # The failures are spread over the whole array.
        array=submit(
            yard,
            "[ $((YARD_TASK_INDEX % 1000)) != 7 ]",
            array=f"0-{tasks - 1}",
            retry="none",
            resources={"cpus": 0.25, "memory": "64MiB"},
        ),
        outputs=submit(
            yard,
            "cd $YARD_OUTPUT_OUT; seq -f '%g,1,2' 100000 >table.csv; touch file{1..1000}",
            outputs=["out"],
        ),
        failed=submit(yard, "echo 'ValueError: empty shard' >&2; exit 3", retry="none"),
    )
    for job in vars(jobs).values():
        # `yard wait` exits with an error if the job fails, as two of these do.
        yard("wait", job, check=job not in (jobs.array, jobs.failed))
    return jobs


@contextmanager
def simulated_nodes(yard: Yard, program: str | None, server: str, count: int) -> Iterator[None]:
    """Joins `count` nodes to the pool `fleet`, and keeps them up.

    `program` is the cluster benchmark. Its `agents` mode reads a name and a token per line, prints
    a line for each node that has joined, and exits when its stdin is closed.
    """
    yard("pool", "create", "fleet", f"--lease={FLEET_LEASE_MS}ms")
    if count == 0:
        yield
        return
    assert program, "simulated nodes need --agents"
    with ThreadPoolExecutor(4) as pool:
        tokens = list(pool.map(lambda _: yard("node", "invite", "--pool=fleet"), range(count)))
    arguments = [program, "agents", server, f"{os.getcwd()}/agents"]
    pipe = subprocess.PIPE
    with subprocess.Popen(arguments, text=True, stdin=pipe, stdout=pipe) as agents:
        assert agents.stdin and agents.stdout
        try:
            agents.stdin.writelines(f"sim{n} {token}\n" for n, token in enumerate(tokens))
            agents.stdin.flush()
            assert all(agents.stdout.readline() for _ in tokens), "some nodes failed to join"
            yield
            assert agents.poll() is None, "the simulated nodes have exited"
        finally:
            agents.kill()


def occupy_fleet(yard: Yard, nodes: int, tasks: int) -> tuple[str, str]:
    """Runs gangs on half of the simulated nodes, and an array on a tenth of them.

    Returns a gang and the array. Without simulated nodes, both stay queued.
    """
    fields = {"pool": "fleet", "resources": {"gpus": 8, "cpus": 33}}
    gangs = [
        submit(yard, "true", name="train", nodes=GANG_NODES, launch="torch", **fields)
        for _ in range(max(nodes // 2 // GANG_NODES, 1))
    ]
    # A simulated task runs for the number of milliseconds at the end of its job's name.
    indices = f"0-{tasks - 1}%{max(nodes // 10, 1)}"
    array = submit(yard, "true", name="score-20000", array=indices, **fields)
    pool = "fleet" if nodes else "default"
    period = ["--from=+24h", "--for=4h"]
    yard(
        "reserve", f"--nodes={max(nodes // 10, 1)}", *period, "--workspace=default", "--pool", pool
    )
    return gangs[0], array


def page_addresses(
    finished: FinishedJobs, gang: str, running_array: str, queued: str, node: str
) -> dict[str, str]:
    search, array, log = finished.search, finished.array, finished.log
    eight_trials = "&".join(f"run={search}%5B{task}%5D" for task in range(8))
    return {name: name for name in PAGES_WITHOUT_PARAMETERS} | {
        "overview": "",
        "jobs_queued": "jobs?state=queued",
        "jobs_no_match": "jobs?q=nothing",
        "jobs_by_label": "jobs?q=a%3Db",
        "jobs_sorted": "jobs?sort=duration",
        "job_queued": f"jobs/{queued}",
        "job_gang": f"jobs/{gang}",
        "job_failed": f"jobs/{finished.failed}",
        "spec": f"jobs/{search}/spec",
        "search": f"jobs/{search}",
        "search_tasks": f"jobs/{search}?view=tasks",
        "search_outputs": f"jobs/{search}/outputs",
        "trial": f"jobs/{search}?task=7",
        "array": f"jobs/{array}",
        "array_succeeded": f"jobs/{array}?state=Succeeded",
        "array_task": f"jobs/{array}?task=7",
        "array_log": f"jobs/{array}/logs",
        "array_running": f"jobs/{running_array}",
        "log": f"jobs/{log}/logs",
        "log_progress_bars": f"jobs/{finished.progress_bars}/logs",
        "log_failed": f"jobs/{finished.failed}/logs",
        "outputs": f"jobs/{finished.outputs}/outputs?path=out",
        "preview": f"jobs/{finished.outputs}/preview?path=out/table.csv",
        "clone": f"submit?clone={array}&failed=true",
        "compare": f"compare?a={search}%5B1%5D&b={search}%5B2%5D",
        "compare_eight": f"compare?{eight_trials}",
        "experiment": "experiments/e1",
        "nodes_sorted": "nodes?sort=gpus",
        "node": f"nodes/{node}",
        "pool": "pools/fleet",
        "pool_managed": "pools/burst",
        "pool_new": "pools/_new",
        "pool_edit": "pools/burst/edit",
        "pool_delete": "pools/burst/delete",
        "queue": "queues/default",
        "quotas_workspace": "quotas?workspace=default",
    }
