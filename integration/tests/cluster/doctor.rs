//! `yard doctor`, `yard why` and `yard pool` report settings that do not take effect.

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

#[test]
fn fence_time_that_a_long_lease_extends_is_reported() {
    // This cluster's pool has a lease of one minute.
    let cluster = Cluster::start(1);
    let warning = ["the fence time of pool default is 3m, not 10s"];
    let set_pool = |flags: &[&str]| cluster.yard(&[&["pool", "set", "default"], flags].concat());
    set_pool(&["--fence", "10s"]).run_ok().assert_stderr_has(&warning);
    let shown = cluster.yard(&["pool", "show", "default"]).run_ok();
    assert!(shown.stdout.contains("killed within 3m, not 10s"), "{shown}");
    let pool = cluster.json(&["pool", "show", "default"]);
    assert_eq!([&pool["fence_ms"], &pool["effective_fence_ms"]], [10_000, 180_000]);
    let job = cluster.job(cluster.submit(&["--hold", "--", "true"]));
    // `cut_off_ms` is how long the job's ranks outlive a partition.
    assert_eq!(job["cut_off_ms"], 180_000);

    let result = set_pool(&["--fence", "3m"]).run_ok();
    assert!(!result.stderr.contains("warning"), "{result}");
}

#[test]
fn pool_without_a_lease_setting_reports_the_default_lease() {
    let cluster = Cluster::start(1);
    cluster.yard(&["pool", "create", "spare"]).run_ok();
    let pool = cluster.json(&["pool", "show", "spare"]);
    assert_eq!([&pool["lease_ms"], &pool["effective_lease_ms"]], [0, 3_000]);
}

#[test]
fn lease_that_no_setting_allows_is_refused_with_the_valid_range() {
    let cluster = Cluster::start(1);
    let result = cluster.yard(&["pool", "set", "default", "--lease", "1h"]).run();
    result.assert_stderr_has(&["--lease", "1m"]);
    assert!(!result.stderr.contains("longest_lease_ms"), "{result}");
}
