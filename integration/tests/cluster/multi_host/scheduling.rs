//! Backfill and preemption on five hosts with one fake GPU each.

use super::hosts::Hosts;
use super::trials::Fleet;
use crate::world::gate::Gate;

fn submit(hosts: &Hosts, flags: &[&str], script: &str) -> String {
    let request = ["submit", "--gpus=1", "--cpus=0.1", "--memory=32MiB"];
    hosts.yard(&[&request, flags, &["--", "bash", "-c", script]].concat()).ok().out.trim().into()
}

#[test]
fn small_jobs_are_backfilled_and_do_not_delay_a_gang() {
    let hosts = Hosts::start_with(5, "gpus_fake = 1\n");
    let blocker = Gate::at(&hosts.home, "blocker");
    submit(&hosts, &["--nodes=2", "--time-limit=1h"], &blocker.script());
    blocker.starts(1, 1);
    hosts.yard(&["queue", "set", "default", "--starts=false"]).ok();
    let short = (0..100).map(|_| {
        submit(&hosts, &["--time-limit=5h"], "sleep 10000");
        submit(&hosts, &["--time-limit=5m"], "true")
    });
    let short: Vec<String> = short.collect();
    let gang = submit(&hosts, &["--nodes=4", "--priority=high", "--time-limit=1h"], "true");
    hosts.yard(&["queue", "set", "default", "--starts=true"]).ok();

    for job in &short {
        hosts.yard(&["wait", job]).ok();
    }
    let why = hosts.yard(&["why", &gang]).ok().out;
    assert!(why.contains("by the time limits of the jobs ahead"), "{why}");
    // The long jobs never end, so the gang runs only if it waits for nothing but the blocker.
    blocker.open(0);
    hosts.yard(&["wait", &gang]).ok();
}

#[test]
fn a_preempted_training_resumes_at_its_last_step() {
    let fleet = Fleet::start(5);
    let hosts = &fleet.hosts;
    hosts.yard(&["queue", "set", "default", "--preemption=true", "--min-run=none"]).ok();
    let job = fleet.submit("preemptible: true\nretry: {infra: 0}\n", false);
    fleet.await_running(job, 1);
    let urgent = submit(hosts, &["--nodes=5", "--priority=high"], "true");
    hosts.yard(&["wait", &urgent]).ok();

    let new = fleet.witness.await_after(job, 1, 1).remove(0);
    let old = fleet.witness.await_end(job, 1).remove(0);
    assert!(new.resumed > 0 && new.resumed == old.step, "{old:?} {new:?}");
    let why = hosts.yard(&["why", &job.to_string()]).ok().out;
    assert!(why.contains(&format!("preempted for job {urgent}")), "{why}");
    assert_eq!(fleet.finish(job, new.attempt, 0), 0);
}
