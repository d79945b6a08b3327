//! Runs the examples of `docs/api.md` and `docs/operating/queues.md` on a real cluster.
//!
//! Needs Debian's python3-grpcio, python3-protobuf, protobuf-compiler and protobuf-compiler-grpc.

use crate::documents::root;
use crate::world::Cluster;
use crate::world::yard::Yard;
use std::fs;

/// The `sh` blocks of a page, as one script.
fn script_of(page: &str) -> String {
    let text = fs::read_to_string(root().join(page)).expect("the page exists");
    let blocks = text.split("```sh\n").skip(1);
    let script: String = blocks.filter_map(|rest| rest.split("```").next()).collect();
    assert!(!script.is_empty(), "{page} has no commands");
    script
}

/// Bash with the environment of the cluster's administrator, and `yard` as a function.
fn bash(cluster: &Cluster, script: &str) -> Yard {
    let script = format!("yard() {{ \"$0\" \"$@\"; }}\n{script}");
    cluster.yard::<&str>(&[]).env("TMPDIR", &cluster.home.work()).within(&["bash", "-euc", &script])
}

#[test]
fn the_python_client_submits_watches_pages_and_reads_logs() {
    let cluster = Cluster::start(1);
    let script = script_of("docs/api.md");
    let result = bash(&cluster, &script).directory(root()).ok();
    assert!(
        result.out.ends_with("job 0 is SUCCEEDED\nhello\n0\tapi-example\tSUCCEEDED\n"),
        "{result}"
    );

    // The job outlives the client's first read, so its failure arrives through the watch. With
    // one job per page, the listing needs two pages.
    let failing_script =
        script.replace("echo hello", "--page-size 1 sh -c 'sleep 1; echo oops; exit 3'");
    let result = bash(&cluster, &failing_script).directory(root()).exits(1);
    let expected_end = "job 1 is FAILED\noops\n0\tapi-example\tSUCCEEDED\n1\tapi-example\tFAILED\n";
    assert!(result.out.ends_with(expected_end), "{result}");

    let script_without_command = script.replace("echo hello", "");
    bash(&cluster, &script_without_command).directory(root()).exits(2).says(&["INVALID_ARGUMENT"]);
}

#[test]
fn the_commands_for_queues_and_quotas_work() {
    let cluster = Cluster::start(1);
    bash(&cluster, &script_of("docs/operating/queues.md")).ok();
    assert_eq!(cluster.job(0)["workspace"], "vision");
    assert_eq!(cluster.job(1)["queue"], "spare");

    // The first job waits for a GPU, so it uses up a quota of one unfinished job.
    cluster.yard(&["workspace", "set", "vision", "--jobs-max", "1"]).ok();
    let result = cluster.yard(&["submit", "--set", "workspace=vision", "--", "true"]).run();
    result.says(&["Y2005"]);
}
