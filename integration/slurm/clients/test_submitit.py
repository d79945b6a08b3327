"""submitit, which finds Slurm through `srun` on PATH."""

from pathlib import Path

import functions
import pytest
import submitit
from support import NODES, accounted_states, run, wait_for

FAULT_SOCKET = Path("/run/cluster/faults")


@pytest.fixture
def executor(tmp_path):
    executor = submitit.AutoExecutor(folder=tmp_path / "logs")
    assert executor.cluster == "slurm"
    executor.update_parameters(timeout_min=10, slurm_partition="main", mem_gb=1)
    return executor


def wait_for_state(job, state):
    wait_for(state, lambda: job.get_info(mode="force").get("State", "").startswith(state))


def test_map(executor):
    executor.update_parameters(slurm_array_parallelism=3)
    jobs = executor.map_array(functions.square, range(5))
    squares, hosts = zip(*(job.result() for job in jobs), strict=True)
    assert squares == (0, 1, 4, 9, 16)
    assert set(hosts) <= NODES
    for job, host in zip(jobs, hosts, strict=True):
        wait_for_state(job, "COMPLETED")
        assert job.get_info()["NodeList"] == host
        assert "Job completed successfully" in job.stdout()


def test_exception_fails_the_job(executor):
    job = executor.submit(functions.fail)
    with pytest.raises(submitit.core.utils.FailedJobError, match="the loss is not a number"):
        job.result()
    wait_for_state(job, "FAILED")
    assert "ValueError" in job.stderr()


def test_exit_without_result_is_detected(executor):
    job = executor.submit(functions.exit_without_result)
    job.wait()
    assert job.state == "FAILED"


def test_cancel(executor):
    job = executor.submit(functions.square_when_released, 3)
    wait_for("the job to start", Path("started-3").exists)
    wait_for_state(job, "RUNNING")
    job.cancel()
    wait_for_state(job, "CANCELLED")
    assert job.done()
    assert not job.paths.result_pickle.exists()


@pytest.mark.parametrize("is_array", [False, True], ids=["job", "array"])
def test_checkpoint_and_requeue(executor, is_array):
    if is_array:
        _, job = executor.submit_array([functions.fail, functions.Resumable()])
    else:
        job = executor.submit(functions.Resumable())
    wait_for("the job to start", Path("started").exists)
    run("scancel", job.job_id, "--signal", "USR2")
    # The client would take any final state during the requeue for the end of the job.
    wait_for("the job to finish", lambda: job.done(force_check=True))
    assert job.paths.result_pickle.exists(), f"the job was reported as {job.state} too early"
    assert job.result() == (7, job.job_id, "1")
    assert job.stdout().count("Starting with JobEnvironment") == 2
    wait_for_state(job, "COMPLETED")


def test_two_nodes(executor):
    executor.update_parameters(nodes=2, tasks_per_node=2, cpus_per_task=2, gpus_per_node=2)
    tasks = executor.submit(functions.describe_task).results()
    assert [task["ranks"] for task in tasks] == [(0, 0, 0), (1, 0, 1), (2, 1, 0), (3, 1, 1)]
    first, second = tasks[0]["addresses"]
    assert [task["host"] for task in tasks] == [first, first, second, second]
    for task in tasks:
        assert (task["size"], task["gpu_count"]) == ((4, 2), 2)
        assert task["addresses"] == {host: f"10.78.0.{host[-1]}" for host in (first, second)}


@pytest.mark.skipif(not FAULT_SOCKET.exists(), reason="only the Trainyard cluster has faults")
def test_map_survives_killed_leader_and_lost_node(executor, request):
    request.addfinalizer(lambda: run("fault", "repair"))
    executor.update_parameters(cpus_per_task=2)
    jobs = executor.map_array(functions.square_when_released, range(4))
    wait_for("all tasks to start", lambda: len(list(Path().glob("started-*"))) == 4)
    lost_host = Path("started-0").read_text()
    run("fault", "kill-leader")
    run("fault", "power-off", lost_host)
    # Unlike submitit, this fails if `sacct` does not wait for the next leader.
    assert len(accounted_states(jobs[0].job_id.split("_")[0])) >= 1
    Path("release").touch()
    wait_for("all tasks to finish", lambda: all(job.done(force_check=True) for job in jobs))
    squares, hosts = zip(*(job.result() for job in jobs), strict=True)
    assert squares == (0, 1, 4, 9)
    assert lost_host not in hosts
    for job in jobs:
        wait_for_state(job, "COMPLETED")
