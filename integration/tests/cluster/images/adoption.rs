//! Agents that are killed under jobs in images: ranks do not notice, and nothing is left.

use super::{Jobs, entries, private, with_registry};
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::process::Process;
use crate::world::{Cluster, await_true};
use std::fs;
use std::path::PathBuf;

/// Jobs that run all the time.
const RUNNING: u8 = 10;
/// Kills of the agent, and those of `scripts/test --all`.
const KILLS: (u8, u8) = (3, 50);

/// Ends with the code of its gate, if its image and what it wrote there are still whole.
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
    let gates: Vec<_> = (0..RUNNING).map(|nth| Gate::new(&cluster, &nth.to_string())).collect();
    let running: Vec<_> = gates.iter().map(|gate| submit(jobs, &reference, gate)).collect();
    let ranks = || gates.iter().map(|gate| gate.only_process(0)).collect::<Vec<_>>();
    let first = ranks();
    let all: Vec<Process> = first.iter().flat_map(|rank| [*rank, rank.shim()]).collect();
    let kills = if std::env::var_os("YARD_ALL_MOMENTS").is_some() { KILLS.1 } else { KILLS.0 };
    for kill in 0..kills {
        // By turns one more job ends while there is no agent, and is on its way as that dies.
        let gate = Gate::new(&cluster, &format!("short-{kill}"));
        let short = submit(jobs, &reference, &gate);
        let rank = (kill % 2 == 0).then(|| gate.only_process(0));
        let is_reader = |child: &Process| child.words().contains("image-reader");
        let readers: Vec<_> = cluster.part("n1").children().into_iter().filter(is_reader).collect();
        cluster.kill("n1");
        readers.into_iter().for_each(Process::await_end);
        gate.open(50 + kill);
        rank.into_iter().for_each(Process::await_end);
        cluster.start_again();
        let ended = jobs.wait(&short);
        assert_eq!(ended.code, i32::from(50 + kill), "{ended}");
        assert_eq!(gate.starts(0, 1).len(), 1, "it was started again");
        assert_eq!(ranks(), first, "other processes");
    }
    let beside = cluster.yard(&["exec", &running[0], "--", "cat", "/copy"]).ok();
    assert_eq!(beside.out, "whole\n");
    assert!(is_mounted(&cluster) && directories(&cluster).len() >= 2 * running.len());
    for ((gate, job), code) in gates.iter().zip(&running).zip(10..) {
        gate.open(code);
        assert_eq!(jobs.wait(job).code, i32::from(code));
    }
    all.into_iter().for_each(Process::await_end);
    await_true("no attempt has a directory", || directories(&cluster).is_empty());
    await_true("no process has a mount of an attempt", || !is_mounted(&cluster));
}

/// Those of shims, and scratch directories.
fn directories(cluster: &Cluster) -> Vec<PathBuf> {
    let of_jobs = entries(&cluster.dev("n1/jobs"));
    of_jobs.iter().chain([&cluster.dev("n1/shims")]).flat_map(|at| entries(at)).collect()
}

/// Whether any process has the directory of a shim among its mounts, as all in an image do.
fn is_mounted(cluster: &Cluster) -> bool {
    let own = cluster.dev("n1/shims").display().to_string();
    let mounts = |at: &PathBuf| fs::read_to_string(at.join("mountinfo")).unwrap_or_default();
    entries("/proc".as_ref()).iter().any(|process| mounts(process).contains(&own))
}
