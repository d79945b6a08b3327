//! Backfill and preemption on five hosts with one fake GPU each.

use super::hosts::MultiHostCluster;
use super::trials::Fleet;
use crate::world::gate::Gate;

fn submit_gpu_job(hosts: &MultiHostCluster, flags: &[&str], script: &str) -> String {
    let submit_args = ["submit", "--gpus=1", "--cpus=0.1", "--memory=32MiB"];
    hosts
        .yard(&[&submit_args, flags, &["--", "bash", "-c", script]].concat())
        .run_ok()
        .stdout
        .trim()
        .into()
}

#[test]
fn small_jobs_are_backfilled_and_do_not_delay_a_gang() {
    let hosts = MultiHostCluster::start_with_settings(5, "gpus_fake = 1\n");
    let blocker_gate = Gate::in_home(&hosts.home, "blocker");
    submit_gpu_job(&hosts, &["--nodes=2", "--time-limit=1h"], &blocker_gate.script());
    let rank = 1;
    let start_count = 1;
    blocker_gate.await_rank_starts(rank, start_count);
    hosts.yard(&["queue", "set", "default", "--starts=false"]).run_ok();
    let pair_count = if std::env::var_os("YARD_ALL_MOMENTS").is_some() { 100 } else { 10 };
    // Queue pairs of a long and a short job, and then a gang that must wait for the blocker.
    // Only the short jobs can finish before the blocker's time limit, when the gang is to start.
    let short_jobs = (0..pair_count).map(|_| {
        submit_gpu_job(&hosts, &["--time-limit=5h"], "sleep 10000");
        submit_gpu_job(&hosts, &["--time-limit=5m"], "true")
    });
    let short_jobs: Vec<String> = short_jobs.collect();
    let gang_job =
        submit_gpu_job(&hosts, &["--nodes=4", "--priority=high", "--time-limit=1h"], "true");
    hosts.yard(&["queue", "set", "default", "--starts=true"]).run_ok();

    for job in &short_jobs {
        hosts.yard(&["wait", job]).run_ok();
    }
    let why = hosts.yard(&["why", &gang_job]).run_ok().stdout;
    assert!(why.contains("by the time limits of the jobs ahead"), "{why}");
    // The long jobs outlast the test, so the gang runs only if they were not backfilled onto the
    // nodes that it needs.
    let exit_code = 0;
    blocker_gate.open_with_exit_code(exit_code);
    hosts.yard(&["wait", &gang_job]).run_ok();
}

#[test]
fn preempted_job_resumes_at_its_last_step() {
    let fleet = Fleet::start(5);
    let hosts = &fleet.hosts;
    hosts.yard(&["queue", "set", "default", "--preemption=true", "--min-run=none"]).run_ok();
    let should_ignore_sigterm = false;
    // The job runs `yard-witness`, a test program whose ranks record their training steps.
    let job =
        fleet.submit_witness_job("preemptible: true\nretry: {infra: 0}\n", should_ignore_sigterm);
    let first_attempt = 1;
    let rank_count = 1;
    fleet.await_running(job, rank_count);
    let urgent_job = submit_gpu_job(hosts, &["--nodes=5", "--priority=high"], "true");
    hosts.yard(&["wait", &urgent_job]).run_ok();

    let new_rank = fleet.witness.await_later_attempt(job, first_attempt, rank_count).remove(0);
    let old_rank = fleet.witness.await_end(job, first_attempt).remove(0);
    assert!(
        new_rank.resumed_step > 0 && new_rank.resumed_step == old_rank.last_step,
        "{old_rank:?} {new_rank:?}"
    );
    let why = hosts.yard(&["why", &job.to_string()]).run_ok().stdout;
    assert!(why.contains(&format!("preempted for job {urgent_job}")), "{why}");
    let exit_code = 0;
    assert_eq!(fleet.finish_job(job, new_rank.attempt, exit_code), exit_code);
}
