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
    let blocker_gate = Gate::at(&hosts.home, "blocker");
    submit(&hosts, &["--nodes=2", "--time-limit=1h"], &blocker_gate.script());
    blocker_gate.starts(1, 1);
    hosts.yard(&["queue", "set", "default", "--starts=false"]).ok();
    // Queue 100 pairs of a long and a short job. Only the short ones fit before the gang's start.
    let short_jobs = (0..100).map(|_| {
        submit(&hosts, &["--time-limit=5h"], "sleep 10000");
        submit(&hosts, &["--time-limit=5m"], "true")
    });
    let short_jobs: Vec<String> = short_jobs.collect();
    let gang = submit(&hosts, &["--nodes=4", "--priority=high", "--time-limit=1h"], "true");
    hosts.yard(&["queue", "set", "default", "--starts=true"]).ok();

    for job in &short_jobs {
        hosts.yard(&["wait", job]).ok();
    }
    let why = hosts.yard(&["why", &gang]).ok().out;
    assert!(why.contains("by the time limits of the jobs ahead"), "{why}");
    // The long jobs never end, so the gang runs only if it waits for nothing but the blocker.
    blocker_gate.open(0);
    hosts.yard(&["wait", &gang]).ok();
}

#[test]
fn a_preempted_training_resumes_at_its_last_step() {
    let fleet = Fleet::start(5);
    let hosts = &fleet.hosts;
    hosts.yard(&["queue", "set", "default", "--preemption=true", "--min-run=none"]).ok();
    let ignores_sigterm = false;
    let job = fleet.submit("preemptible: true\nretry: {infra: 0}\n", ignores_sigterm);
    fleet.await_running(job, 1);
    let urgent_job = submit(hosts, &["--nodes=5", "--priority=high"], "true");
    hosts.yard(&["wait", &urgent_job]).ok();

    let new_rank = fleet.witness.await_after(job, 1, 1).remove(0);
    let old_rank = fleet.witness.await_end(job, 1).remove(0);
    assert!(new_rank.resumed > 0 && new_rank.resumed == old_rank.step, "{old_rank:?} {new_rank:?}");
    let why = hosts.yard(&["why", &job.to_string()]).ok().out;
    assert!(why.contains(&format!("preempted for job {urgent_job}")), "{why}");
    assert_eq!(fleet.finish(job, new_rank.attempt, 0), 0);
}
