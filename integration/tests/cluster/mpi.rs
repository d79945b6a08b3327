//! MPI with a real `mpirun`, across nodes that share one machine.

use crate::world::Cluster;
use std::fs;
use std::process::Command;

#[test]
fn one_mpirun_starts_all_ranks_on_all_nodes() {
    let version = Command::new("mpirun").arg("--version").output();
    assert!(
        version.is_ok_and(|version| version.status.success()),
        "mpirun is missing, and this test runs it: apt-get install openmpi-bin"
    );
    let cluster = Cluster::start(2);
    let job_yaml = "nodes: 2\nranks_per_node: 2\nresources: {cpus: 0.5, memory: 256MiB}\n\
                    launch: mpi\n\
                    command: echo mpi $OMPI_COMM_WORLD_RANK of $OMPI_COMM_WORLD_SIZE \
                    is $YARD_RANK on $YARD_NODE_NAME\n";
    fs::write(cluster.home.work_dir().join("mpi.yaml"), job_yaml).expect("a file can be written");
    let result = cluster.yard(&["run", "mpi.yaml"]).run_ok();
    let mut lines: Vec<&str> = result.stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            "[r0] mpi 0 of 4 is 0 on n1",
            "[r1] mpi 1 of 4 is 1 on n1",
            "[r2] mpi 2 of 4 is 2 on n2",
            "[r3] mpi 3 of 4 is 3 on n2",
        ],
        "{result}"
    );

    // If a rank on the second node fails, the job fails with that rank's exit code.
    let failing_job_yaml =
        job_yaml.replace("echo", "test $OMPI_COMM_WORLD_RANK = 3 && exit 11; sleep 100; echo");
    fs::write(cluster.home.work_dir().join("bad.yaml"), failing_job_yaml)
        .expect("a file can be written");
    let result = cluster.yard(&["run", "bad.yaml"]).run_expecting(11);
    result.assert_stderr_has(&["Failed (Exited(11))"]);
}
