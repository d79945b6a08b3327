//! The filters of `yard events`, its preemption events, and the times that commands accept.

use crate::exit_code;
use crate::world::Cluster;
use crate::world::gate::Gate;
use serde_json::Value;
use std::path::Path;

#[test]
fn events_are_filtered_and_name_the_preemptor() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake=1"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("queue set default --preemption true --preemptible true --min-run none").run_ok();
    yard("workspace create course").run_ok();
    let gate = Gate::new(&cluster, "victim");
    let victim = gate.submit(&cluster, &["--gpus=1", "--priority=low"]);
    let rank = 0;
    gate.await_rank_starts(rank, /* count */ 1);
    let preemptor = cluster.submit(&["--gpus=1", "--", "true"]);
    gate.await_rank_starts(rank, /* count */ 2);
    yard("reserve --nodes 1 --from now --for 1h --workspace course --name lab").run_ok();
    yard("run --workspace course --gpus 1 --cpus 0.1 -- true").run_ok();

    yard(&format!("events {victim} --since 1h --until +1h")).run_ok().assert_stdout_has(&[
        &format!("attempt 1: Preempted for job {preemptor}"),
        "attempt 2: Preempted for reservation lab",
    ]);
    let lines = yard(&format!("events {victim} -o json")).run_ok().stdout;
    let events: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect();
    assert!(events.iter().any(|event| event["preempted_for_job_id"] == preemptor), "{lines}");
    assert!(events.iter().all(|event| event["job_id"] == victim || event["event"] == "freed"));
    assert_eq!(yard("events --until 1h").run_ok().stdout, "");
    assert_eq!(yard("events --since +1h").run_ok().stdout, "");
}

#[test]
fn commands_read_times_in_the_local_zone_and_name_flags_in_range_errors() {
    let cluster = Cluster::start(1);
    let berlin_zone = "CET-1CEST,M3.5.0,M10.5.0/3";
    let misspelled_zone = "Europe/Berlim";
    // `line` ends with a flag, and `time` is that flag's value, which may contain spaces.
    let yard_in_zone = |zone: &str, line: &str, time: &str| {
        let word_count = line.split(' ').count();
        let line = format!("{line}{time}");
        cluster.yard(&line.splitn(word_count, ' ').collect::<Vec<_>>()).env("TZ", Path::new(zone))
    };
    std::fs::write(cluster.home.work_dir().join("job.yaml"), "command: 'true'\n").unwrap();
    let submit = "submit job.yaml --dry-run --set=not_before=";
    yard_in_zone(berlin_zone, submit, "2099-06-01 9am")
        .run_ok()
        .assert_stdout_has(&["2099-06-01T07:00:00Z"]);
    let reserve = "reserve --nodes 1 --for 1h --workspace default --from=";
    for line in [submit, reserve, "node drain n1 --at=", "events --since="] {
        yard_in_zone(berlin_zone, line, "2027-03-28 02:30")
            .run_expecting(exit_code::USAGE)
            .assert_stderr_has(&["does not exist in your time zone"]);
        yard_in_zone(misspelled_zone, line, "9am")
            .run_expecting(exit_code::USAGE)
            .assert_stderr_has(&["TZ=Europe/Berlim is not a known time zone"]);
    }

    cluster.yard(&["queue", "set", "default", "--time-limit-max=1h"]).run_ok();
    let result = cluster.yard(&["queue", "set", "default", "--time-limit-default=2h"]).run();
    result.assert_stderr_has(&["--time-limit-default", "2h", "1h"]);
    let result = cluster.yard(&["submit", "job.yaml", "--time-limit=2h"]).run();
    result.assert_stderr_has(&["time_limit: 2h exceeds the queue's maximum of 1h", "--time-limit"]);
}
