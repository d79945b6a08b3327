//! `yard top`: the resource usage of running jobs.

use crate::exit_code;
use crate::world::{Cluster, await_some};

#[test]
fn top_shows_the_usage_of_running_jobs() {
    let cluster = Cluster::start(2);
    assert_eq!(cluster.json(&["top"])["items"], serde_json::json!([]));
    let busy_job = cluster.submit(&["--name", "busy", "--", "bash", "-c", "while :; do :; done"]);
    let gang_args = ["--name", "gang", "--nodes", "2", "--", "sleep", "1000"];
    let gang_job = cluster.submit(&gang_args);
    let usage_of = |job: u64| {
        let top = cluster.json(&["top"]);
        let items = top["items"].as_array().cloned().unwrap_or_default();
        items.into_iter().find(|item| item["job"] == job)
    };
    let busy_usage = await_some("the CPU usage of the busy job", || {
        usage_of(busy_job)
            .filter(|item| item["cpu_milli"].as_u64().is_some_and(|cpu_milli| cpu_milli > 10))
    });
    // `silent_ms` is how long the job has been inactive.
    assert_eq!(
        (&busy_usage["name"], &busy_usage["silent_ms"]),
        (&"busy".into(), &0.into()),
        "{busy_usage}"
    );
    assert_eq!(busy_usage["granted_cpu_milli"], 100, "{busy_usage}");
    assert!(busy_usage["processes"].as_u64() >= Some(1), "{busy_usage}");
    let gang_usage = await_some("the gang is idle on both nodes", || {
        usage_of(gang_job).filter(|item| {
            // The nodes take their samples at different times, so one may not be listed yet.
            let has_both_nodes = item["nodes"] == serde_json::json!(["n1", "n2"]);
            has_both_nodes
                && item["silent_ms"].as_u64().is_some_and(|inactive_ms| inactive_ms > 1_000)
        })
    });
    assert!(
        gang_usage["cpu_milli"].as_u64().is_some_and(|cpu_milli| cpu_milli < 10),
        "{gang_usage}"
    );
    let csv = cluster.yard(&["top", &gang_job.to_string(), "--nodes", "-o", "csv"]).run_ok().stdout;
    // A header, and one row per node.
    assert_eq!(csv.lines().count(), 3, "{csv}");
    cluster.yard(&["top", "999"]).run_expecting(exit_code::NOT_FOUND);
    // If one node does not respond, `yard top` still shows the jobs of the other node.
    cluster.daemon("n2").freeze();
    let result = cluster.yard(&["top"]).run();
    cluster.daemon("n2").thaw();
    assert_eq!(result.exit_code, 0, "{result}");
    result.assert_stderr_has(&["note: no response from n2"]);
    assert!(result.stdout.contains("busy"), "{result}");
    for job in [busy_job, gang_job] {
        cluster.yard(&["cancel", &job.to_string()]).run_ok();
        assert_eq!(cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);
    }
    assert_eq!(usage_of(busy_job), None);
}
