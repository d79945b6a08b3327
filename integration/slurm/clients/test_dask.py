"""dask-jobqueue, which deletes each script right after its submission."""

import functions
from dask_jobqueue import SLURMCluster
from distributed import Client
from support import LOGIN_ADDRESS, NODES, unfinished_jobs, wait_for


def test_scale_up_compute_and_scale_down(tmp_path):
    cluster = SLURMCluster(
        cores=3,
        processes=1,
        nanny=False,
        memory="2GB",
        queue="short",
        account="research",
        walltime="00:05:00",
        log_directory=str(tmp_path),
        scheduler_options={"host": LOGIN_ADDRESS, "dashboard": False, "dashboard_address": None},
    )
    with cluster, Client(cluster) as client:
        cluster.scale(jobs=2)
        client.wait_for_workers(2)
        results = client.gather(client.map(functions.square, range(20)))
        assert [square for square, _ in results] == [number**2 for number in range(20)]
        # Two jobs of 3 CPUs do not fit on one node.
        hosts = {host for _, host in client.run(functions.square, 0).values()}
        assert len(hosts & NODES) == 2
        jobs = unfinished_jobs()
        assert {log.name for log in tmp_path.glob("*.err")} == {
            f"dask-worker-{j}.err" for j in jobs
        }
        cluster.scale(jobs=0)
        wait_for("the workers' jobs to finish", lambda: not unfinished_jobs())
