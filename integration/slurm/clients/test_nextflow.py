"""The calls of Nextflow's `SlurmExecutor`, and its rules for reading the replies."""

import getpass
import re
from pathlib import Path

import pytest
from support import NODES, run, wait_for

STATE_CODES = {"PD", "R", "CA", "CF", "CG", "CD", "F", "TO", "NF", "S", "ST", "PR", "BF"}


def submit(body, *directives, log=None, through_stdin=False):
    log = log or Path.cwd() / ".command.log"
    always = ["-J nf-align_(1)", f"-o {log}", "--no-requeue", "--signal B:USR2@30"]
    header = [f"#SBATCH {directive}" for directive in [*always, *directives]]
    script = "\n".join(["#!/bin/bash", *header, body, ""])
    if through_stdin:
        reply = run("sbatch", stdin=script)
    else:
        Path(".command.run").write_text(script)
        reply = run("sbatch", ".command.run")
    return re.search(r"Submitted batch job (\d+)", reply)[1]


def states(*options):
    command = ["squeue", "--noheader", "-o", "%i %t", "-t", "all", *options]
    # A leading space would make an empty first column, and Nextflow would ignore the row.
    rows = [re.split(r"\s+", row) for row in run(*command, "-u", getpass.getuser()).splitlines()]
    assert all(len(row) == 2 and row[1] in STATE_CODES for row in rows), rows
    return dict(rows)


def wait_for_state(job, code, *options):
    wait_for(f"{job} to be {code}", lambda: states(*options).get(job) == code)


@pytest.mark.parametrize("through_stdin", [False, True], ids=["file", "stdin"])
def test_task_with_resources(through_stdin):
    body = "hostname; echo $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE >&2"
    resources = ["-c 2", "-t 00:05:00", "--mem 100M", "-p short", "-A research"]
    job = submit(body, *resources, through_stdin=through_stdin)
    assert job in states("-p", "short")
    assert job not in states("-p", "main")
    wait_for_state(job, "CD", "-p", "short")
    host, *sizes = Path(".command.log").read_text().split()
    assert host in NODES
    assert sizes == ["2", "100"]


def test_failed_task():
    wait_for_state(submit("exit 3", "--mem-per-cpu 100M"), "F")


def test_array():
    job = submit("touch task-$SLURM_ARRAY_TASK_ID", "--array 0-2", log="/dev/null")
    for index in range(3):
        wait_for_state(f"{job}_{index}", "CD")
        assert Path(f"task-{index}").exists()


def test_cancel_running_and_pending_tasks():
    body = "trap 'echo 143 >.exitcode; exit 143' TERM; touch started; sleep 300 & wait"
    running = submit(body, "-N 4", "--exclusive")
    wait_for("the task to start", Path("started").exists)
    pending = submit("true")
    assert (states()[running], states()[pending]) == ("R", "PD")
    run("scancel", pending, running)
    wait_for_state(pending, "CA")
    wait_for_state(running, "CA")
    assert Path(".exitcode").read_text() == "143\n"
