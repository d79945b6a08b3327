//! When a shim dies, its ranks die too, and the job is retried without using the user's retries.

use crate::world::Cluster;
use crate::world::gate::Gate;

#[test]
fn killed_shim_counts_as_an_infrastructure_failure() {
    let cluster = Cluster::start(2);
    // The job's ranks keep running until the test opens this gate.
    let gate = Gate::new(&cluster, "gang");
    // With no user retries, the job would fail if the shim's death counted as the user's fault.
    let flags = ["--nodes", "2", "--set", "retry.user=0"];
    let job = gate.submit(&cluster, &flags);
    let ranks = [0, 1].map(|rank| gate.await_process_of_rank(rank));
    ranks[1].shim().kill();
    for rank in ranks {
        rank.await_exit();
    }
    for rank in [0, 1] {
        let start_pids = gate.await_rank_starts(rank, /* count */ 2);
        assert_eq!(start_pids.len(), 2, "rank {rank} was started once more");
    }
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.job(job)["attempt"], 2);
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let first_attempt = &attempts["items"][1];
    assert_eq!(first_attempt["attempt"], 1, "newest first: {attempts}");
    assert_eq!(first_attempt["cause"]["fault"], "Infra", "{attempts}");
}
