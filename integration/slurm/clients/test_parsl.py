"""Parsl, with one worker pool per node that `srun` starts."""

import functions
import parsl
from parsl.executors import HighThroughputExecutor
from parsl.jobs.states import JobState
from parsl.launchers import SrunLauncher
from parsl.providers import SlurmProvider
from support import LOGIN_ADDRESS, NODES, unfinished_jobs, wait_for


def test_block_of_two_nodes(tmp_path):
    provider = SlurmProvider(
        partition="main",
        account="research",
        nodes_per_block=2,
        walltime="00:05:00",
        cmd_timeout=60,
        launcher=SrunLauncher(),
    )
    executor = HighThroughputExecutor(
        address=LOGIN_ADDRESS, max_workers_per_node=1, provider=provider
    )
    config = parsl.Config([executor], strategy="none", strategy_period=0.5, usage_tracking=0)
    with parsl.load(config):
        meetings = [parsl.python_app(functions.meet)(str(tmp_path), 2) for _ in range(2)]
        assert len({meeting.result() for meeting in meetings} & NODES) == 2
        squares = [parsl.python_app(functions.square)(number) for number in range(5)]
        assert [future.result()[0] for future in squares] == [0, 1, 4, 9, 16]
        jobs = unfinished_jobs()
        assert len(jobs) == 1
        # Parsl itself polls only once a minute.
        wait_for("RUNNING", lambda: provider.status(jobs)[0].state == JobState.RUNNING)
    wait_for("Parsl to cancel its job", lambda: not unfinished_jobs())
