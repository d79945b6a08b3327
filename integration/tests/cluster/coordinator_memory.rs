//! A coordinator's memory after a burst of requests.

use crate::world::{COORDINATOR, Cluster, await_true};
use futures_util::future::try_join_all;
use yard_client::{Client, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

const CLIENT_COUNT: usize = 20;
const CALLS_PER_CLIENT: usize = 30;
const JOB_COUNT: usize = 300;

fn anonymous_memory_mib(cluster: &Cluster) -> u64 {
    let path = format!("/proc/{}/status", cluster.daemon(COORDINATOR).pid);
    let status = std::fs::read_to_string(path).expect("the coordinator runs");
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    value.expect("the field exists").trim().parse::<u64>().expect("it is a number") / 1_024
}

#[test]
#[ignore = "slow: needs a burst of ten seconds"]
fn a_coordinator_returns_the_memory_of_a_burst() {
    let cluster = Cluster::start(1);
    let identity = Identity::load(&cluster.home.path("config/yard/contexts/dev"));
    let options = Options::new(vec![cluster.port.address()], identity.expect("it is logged in"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let before_mib = runtime.expect("a runtime starts").block_on(async {
        let connect = |_| Client::connect(&options).expect("the options are valid");
        let clients: Vec<Client> = (0..CLIENT_COUNT).map(connect).collect();
        let spec = "hold: true\ncommand: date".into();
        let submission = v1::SubmitRequest { spec, ..Default::default() };
        let submissions = (0..JOB_COUNT).map(|_| clients[0].call(submission.clone()));
        try_join_all(submissions).await.expect("the jobs are accepted");
        let before_mib = anonymous_memory_mib(&cluster);
        let calls = clients.iter().cycle().take(CLIENT_COUNT * CALLS_PER_CLIENT);
        let page = Some(v1::Page { size: 1_000, ..Default::default() });
        let listing = v1::ListJobsRequest { page, history: true, ..Default::default() };
        let calls = calls.map(|client| client.jobs(listing.clone()));
        try_join_all(calls).await.expect("the calls succeed");
        before_mib
    });
    await_true(&format!("the memory returns to about {before_mib} MiB"), || {
        anonymous_memory_mib(&cluster) < before_mib + 25
    });
}
