//! `yard doctor` and `yard why` report settings that do not take effect.

use crate::world::{COORDINATOR, Cluster};
use std::fs;

#[test]
fn a_lease_that_the_coordinator_shortens_is_reported() {
    let cluster = Cluster::start(1);
    let job = cluster.submit(&["--hold", "--", "true"]).to_string();
    assert!(!cluster.yard(&["why", &job]).run_ok().stdout.contains("longest_lease_ms"));
    let file = cluster.dev_path("coordinator.toml");
    let settings = fs::read_to_string(&file).expect("the file exists");
    // Lower `longest_lease_ms` from one minute to 30 s.
    fs::write(&file, settings.replace("= 60000", "= 30000")).expect("a file can be written");
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    let problem = "pool default has a lease of 1m, but coordinator 1 grants at most 30s";
    for result in
        [cluster.yard(&["doctor"]).run_expecting(1), cluster.yard(&["why", &job]).run_ok()]
    {
        assert!(
            result.stdout.contains(problem) && result.stdout.contains("longest_lease_ms"),
            "{result}"
        );
    }
}
