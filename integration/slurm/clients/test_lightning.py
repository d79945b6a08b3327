"""Lightning, which reads its ranks from Slurm's variables and requeues its job on SIGUSR1."""

import json
from pathlib import Path

from support import NODES, PROGRAMS, accounted_states, run, unfinished_jobs, wait_for

SCRIPT = f"""#!/bin/bash
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --mem=2G
#SBATCH --time=0-00:10:00
#SBATCH --signal=SIGUSR1@90
#SBATCH --open-mode=append
srun python {PROGRAMS}/train.py
"""


def test_ddp_on_two_nodes_resumes_after_requeue():
    job = run("sbatch", "--parsable", stdin=SCRIPT).strip()
    wait_for("a pause", lambda: len(list(Path().glob("paused-*"))) == 2 or not unfinished_jobs())
    run("scancel", "--signal=USR1", job)
    wait_for("the job to finish", lambda: not unfinished_jobs())

    results = [json.loads(Path(f"result-{rank}.json").read_text()) for rank in range(2)]
    assert len({result["host"] for result in results} & NODES) == 2
    for result in results:
        assert (result["steps"], result["weight"]) == ([2, 4], 6.0)
    assert "Handling auto-requeue signal" in Path(f"slurm-{job}.out").read_text()
    wait_for("COMPLETED", lambda: accounted_states(job) == ["COMPLETED"])
