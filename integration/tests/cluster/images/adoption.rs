//! The agent is killed while jobs run in images: the ranks keep running, and no directory or mount
//! is leaked.

use super::{JobRunner, directory_entries, private_image_field, start_with_registry};
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::process::Process;
use crate::world::{Cluster, await_true};
use std::fs;
use std::path::PathBuf;

/// The number of jobs that run throughout the test.
const LONG_RUNNING_JOB_COUNT: u8 = 10;
/// How many times the agent is killed by default.
const KILL_COUNT: u8 = 3;
/// How many times the agent is killed in the slow tier of tests. `scripts/test --all` runs that
/// tier, and signals it with the variable `YARD_ALL_MOMENTS`.
const SLOW_TIER_KILL_COUNT: u8 = 50;

/// Submits a job that runs until `gate` is opened with an exit code. The job exits with 1 instead
/// if its image, or the file that it wrote there, is no longer intact.
fn submit_gated_job(jobs: JobRunner<'_>, reference: &str, gate: &Gate) -> String {
    let fields =
        format!("{}\nworkdir: {}", private_image_field(reference), gate.directory().display());
    let script = format!(
        "cp /name /copy; trap 'grep -q intact /name && cmp /name /copy || exit 1' EXIT; {}",
        gate.script()
    );
    jobs.submit(&fields, &script)
}

#[test]
fn killed_agent_loses_no_rank_in_an_image_and_leaks_nothing() {
    let (cluster, registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let reference = registry.put_image("app:1", &Image::busybox_with_name("intact"));
    let gates: Vec<_> =
        (0..LONG_RUNNING_JOB_COUNT).map(|index| Gate::new(&cluster, &index.to_string())).collect();
    let long_jobs: Vec<_> =
        gates.iter().map(|gate| submit_gated_job(jobs, &reference, gate)).collect();
    let current_ranks =
        || gates.iter().map(|gate| gate.await_process_of_rank(0)).collect::<Vec<_>>();
    let original_ranks = current_ranks();
    let ranks_and_shims: Vec<Process> =
        original_ranks.iter().flat_map(|rank| [*rank, rank.shim()]).collect();
    let kill_count = if std::env::var_os("YARD_ALL_MOMENTS").is_some() {
        SLOW_TIER_KILL_COUNT
    } else {
        KILL_COUNT
    };
    for kill_index in 0..kill_count {
        // The short job alternates between two cases: it exits while the agent is down, or it is
        // still starting when the agent is killed.
        let gate = Gate::new(&cluster, &format!("short-{kill_index}"));
        let short_job = submit_gated_job(jobs, &reference, &gate);
        let rank = (kill_index % 2 == 0).then(|| gate.await_process_of_rank(0));
        // An image reader is a helper process of the agent that pulls images. It must exit when the
        // agent is killed.
        let is_image_reader = |child: &Process| child.command_line().contains("image-reader");
        let image_readers: Vec<_> =
            cluster.daemon("n1").children().into_iter().filter(is_image_reader).collect();
        cluster.kill("n1");
        image_readers.into_iter().for_each(Process::await_exit);
        let gate_exit_code = 50 + kill_index;
        gate.open_with_exit_code(gate_exit_code);
        rank.into_iter().for_each(Process::await_exit);
        cluster.start_stopped_daemons();
        let wait_result = jobs.wait(&short_job);
        assert_eq!(wait_result.exit_code, i32::from(gate_exit_code), "{wait_result}");
        assert_eq!(
            gate.await_rank_starts(/* rank */ 0, /* count */ 1).len(),
            1,
            "the rank must not restart"
        );
        assert_eq!(current_ranks(), original_ranks, "the long jobs' ranks must not be replaced");
    }
    let exec_result = cluster.yard(&["exec", &long_jobs[0], "--", "cat", "/copy"]).run_ok();
    assert_eq!(exec_result.stdout, "intact\n");
    // Each running job has a shim directory and a scratch directory.
    assert!(
        has_attempt_mounts(&cluster) && attempt_directories(&cluster).len() >= 2 * long_jobs.len()
    );
    for ((gate, job), gate_exit_code) in gates.iter().zip(&long_jobs).zip(10..) {
        gate.open_with_exit_code(gate_exit_code);
        assert_eq!(jobs.wait(job).exit_code, i32::from(gate_exit_code));
    }
    ranks_and_shims.into_iter().for_each(Process::await_exit);
    await_true("no attempt has a directory", || attempt_directories(&cluster).is_empty());
    await_true("no process has a mount of an attempt", || !has_attempt_mounts(&cluster));
}

/// The shim directories and the scratch directories of all attempts.
fn attempt_directories(cluster: &Cluster) -> Vec<PathBuf> {
    let job_dirs = directory_entries(&cluster.dev_path("n1/jobs"));
    job_dirs
        .iter()
        .chain([&cluster.dev_path("n1/shims")])
        .flat_map(|parent| directory_entries(parent))
        .collect()
}

/// Whether any process has a mount in a shim's directory. Every process in an image has one.
fn has_attempt_mounts(cluster: &Cluster) -> bool {
    let shims_dir = cluster.dev_path("n1/shims").display().to_string();
    let read_mountinfo = |process_dir: &PathBuf| {
        fs::read_to_string(process_dir.join("mountinfo")).unwrap_or_default()
    };
    directory_entries("/proc".as_ref())
        .iter()
        .any(|process_dir| read_mountinfo(process_dir).contains(&shims_dir))
}
