//! The agent is killed while jobs run in images: the ranks keep running, and no directory or mount
//! is leaked.

use super::{Jobs, entries, private, with_registry};
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::process::Process;
use crate::world::{Cluster, await_true};
use std::fs;
use std::path::PathBuf;

/// Jobs that run throughout the test.
const RUNNING: u8 = 10;
/// How many times the agent is killed by default.
const KILLS: u8 = 3;
/// How many times the agent is killed under `scripts/test --all`.
const KILLS_IN_SLOW_TIER: u8 = 50;

/// Submits a job that exits with its gate's code, provided that its image and the file that it
/// wrote there are still intact.
fn submit(jobs: Jobs<'_>, reference: &str, gate: &Gate) -> String {
    let fields = format!("{}\nworkdir: {}", private(reference), gate.folder().display());
    let script = format!(
        "cp /name /copy; trap 'grep -q whole /name && cmp /name /copy || exit 1' EXIT; {}",
        gate.script()
    );
    jobs.submit(&fields, &script)
}

#[test]
fn a_killed_agent_costs_no_rank_in_an_image_and_leaves_nothing_behind() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let reference = registry.put("app:1", &Image::named("whole"));
    let gates: Vec<_> = (0..RUNNING).map(|index| Gate::new(&cluster, &index.to_string())).collect();
    let long_jobs: Vec<_> = gates.iter().map(|gate| submit(jobs, &reference, gate)).collect();
    let current_ranks = || gates.iter().map(|gate| gate.only_process(0)).collect::<Vec<_>>();
    let original_ranks = current_ranks();
    let ranks_and_shims: Vec<Process> =
        original_ranks.iter().flat_map(|rank| [*rank, rank.shim()]).collect();
    let kills =
        if std::env::var_os("YARD_ALL_MOMENTS").is_some() { KILLS_IN_SLOW_TIER } else { KILLS };
    for kill_index in 0..kills {
        // The short job alternates between two cases: it exits while the agent is down, or it is
        // still starting when the agent is killed.
        let gate = Gate::new(&cluster, &format!("short-{kill_index}"));
        let short_job = submit(jobs, &reference, &gate);
        let rank = (kill_index % 2 == 0).then(|| gate.only_process(0));
        let is_reader = |child: &Process| child.words().contains("image-reader");
        let readers: Vec<_> = cluster.part("n1").children().into_iter().filter(is_reader).collect();
        cluster.kill("n1");
        readers.into_iter().for_each(Process::await_end);
        gate.open(50 + kill_index);
        rank.into_iter().for_each(Process::await_end);
        cluster.start_again();
        let wait_result = jobs.wait(&short_job);
        assert_eq!(wait_result.code, i32::from(50 + kill_index), "{wait_result}");
        assert_eq!(gate.starts(0, 1).len(), 1, "the rank was restarted");
        assert_eq!(current_ranks(), original_ranks, "the long jobs' ranks were replaced");
    }
    let exec_result = cluster.yard(&["exec", &long_jobs[0], "--", "cat", "/copy"]).ok();
    assert_eq!(exec_result.out, "whole\n");
    assert!(is_mounted(&cluster) && directories(&cluster).len() >= 2 * long_jobs.len());
    for ((gate, job), code) in gates.iter().zip(&long_jobs).zip(10..) {
        gate.open(code);
        assert_eq!(jobs.wait(job).code, i32::from(code));
    }
    ranks_and_shims.into_iter().for_each(Process::await_end);
    await_true("no attempt has a directory", || directories(&cluster).is_empty());
    await_true("no process has a mount of an attempt", || !is_mounted(&cluster));
}

/// The shim directories and the scratch directories of all attempts.
fn directories(cluster: &Cluster) -> Vec<PathBuf> {
    let job_dirs = entries(&cluster.dev("n1/jobs"));
    job_dirs.iter().chain([&cluster.dev("n1/shims")]).flat_map(|parent| entries(parent)).collect()
}

/// Whether any process has a mount in a shim's directory. Every process in an image has one.
fn is_mounted(cluster: &Cluster) -> bool {
    let shims_dir = cluster.dev("n1/shims").display().to_string();
    let mounts = |process_dir: &PathBuf| {
        fs::read_to_string(process_dir.join("mountinfo")).unwrap_or_default()
    };
    entries("/proc".as_ref()).iter().any(|process_dir| mounts(process_dir).contains(&shims_dir))
}
