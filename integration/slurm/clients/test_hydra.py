"""hydra-submitit-launcher, whose log directories do not exist at submission."""

import json
from pathlib import Path

from support import NODES, PROGRAMS, run


def test_multirun():
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.timeout_min=10"]
    run(
        "python",
        PROGRAMS / "sweep.py",
        "--multirun",
        *launcher,
        "hydra.sweep.dir=sweep",
        "+x=2,3,4",
    )
    for index, x in enumerate([2, 3, 4]):
        square, host, task_id = json.loads(Path(f"result-{x}.json").read_text())
        assert (square, task_id) == (x * x, str(index))
        assert host in NODES
    logs = list(Path("sweep/.submitit").glob("*/*_0_log.out"))
    assert len(logs) == 3
