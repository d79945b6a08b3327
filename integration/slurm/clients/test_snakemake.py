"""snakemake-executor-plugin-slurm, which runs each rule in a step of its own job."""

import subprocess
from pathlib import Path

from support import NODES, PROGRAMS, run

SNAKEMAKE = [
    "snakemake",
    f"--snakefile={PROGRAMS}/Snakefile",
    "--executor=slurm",
    "--jobs=4",
    "--seconds-between-status-checks=1",
    # The plugin adds 10 seconds to this interval after each check that finds no finished job.
    "--slurm-init-seconds-before-status-checks=1",
]
RESOURCES = ["--default-resources", "mem_mb=500", "runtime=5"]


def test_workflow_with_account_and_partition():
    run(*SNAKEMAKE, "total", *RESOURCES, "slurm_account=research", "slurm_partition=short")
    total, threads, host = Path("total.txt").read_text().split()
    assert (total, threads) == ("13", "2")
    assert host in NODES


def test_script_on_stdin_and_status_from_squeue():
    options = ["--slurm-pass-command-as-script", "--slurm-status-command=squeue"]
    run(*SNAKEMAKE, *options, "square-5.txt", *RESOURCES)
    assert Path("square-5.txt").read_text() == "25\n"


def test_failed_rule_is_reported():
    command = [*SNAKEMAKE, "broken", *RESOURCES]
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    assert result.returncode == 1
    assert "SLURM status is: 'FAILED'" in result.stderr
