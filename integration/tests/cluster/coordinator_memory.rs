//! A coordinator's memory after a burst of requests.

use crate::world::{COORDINATOR, Cluster, await_true};
use futures_util::future::try_join_all;
use yard_client::{Client, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

const CLIENT_COUNT: usize = 20;
const CALLS_PER_CLIENT: usize = 20;

/// A field of `/proc/PID/status`, in MiB.
fn memory_mib(cluster: &Cluster, field: &str) -> u64 {
    let path = format!("/proc/{}/status", cluster.daemon(COORDINATOR).pid);
    let status = std::fs::read_to_string(path).expect("the coordinator runs");
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
    value.expect("the field exists").trim().parse::<u64>().expect("it is a number") / 1_024
}

#[test]
fn a_coordinator_returns_the_memory_of_a_burst() {
    let cluster = Cluster::start(1);
    let command = format!("true {}", "x".repeat(60_000));
    let job_id = cluster.submit(&["--", &command]);
    cluster.wait(job_id);
    let identity = Identity::load(&cluster.home.path("config/yard/contexts/dev"));
    let options = Options::new(vec![cluster.port.address()], identity.expect("it is logged in"));
    let before_mib = memory_mib(&cluster, "RssAnon:");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime starts").block_on(async {
        let connect = |_| Client::connect(&options).expect("the options are valid");
        let clients: Vec<Client> = (0..CLIENT_COUNT).map(connect).collect();
        let calls = clients.iter().cycle().take(CLIENT_COUNT * CALLS_PER_CLIENT);
        let calls = calls.map(|client| client.job(v1::GetJobRequest { job_id }));
        try_join_all(calls).await.expect("the calls succeed");
    });
    await_true(&format!("the memory returns to about {before_mib} MiB"), || {
        memory_mib(&cluster, "RssAnon:") < before_mib + 12
    });
}
