//! A disk that is out of bytes or inodes: running jobs finish even if the agent restarts, and new
//! jobs fail with the disk as their cause.

use crate::machine::disk::TestFileSystem;
use crate::machine::harness::{
    AgentProcess, DataDirectory, ONE_HOUR_MS, ReportLog, TestNode, assignment_id, desired_entry,
    desired_set, details_from_yaml, single_task_chain,
};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, Generation, JobId, TaskRange};
use yard_core::agent::{AssignmentId, Chain, ChainLink, DesiredAssignment, DesiredPhase};

/// The resource of the disk that is used up.
#[derive(Clone, Copy, Debug)]
enum DiskResource {
    Bytes,
    Inodes,
}

/// Uses up the resource with files in a new directory.
fn exhaust(directory: &Path, resource: DiskResource) {
    std::fs::create_dir(directory).unwrap();
    if let DiskResource::Inodes = resource {
        let mut paths = (0..).map(|index: u32| directory.join(index.to_string()));
        while paths.next().is_some_and(|path| File::create(path).is_ok()) {}
        return;
    }
    let mut file = File::create(directory.join("zeros")).unwrap();
    for chunk_bytes in [1 << 20, 4_096, 1] {
        while file.write_all(&vec![0; chunk_bytes]).is_ok() {}
    }
}

/// The id and details of an assignment whose job waits until its *gate file* exists, and then exits
/// with its allocation number as the exit code.
fn gated_assignment(
    allocation: u64,
    gate_dir: &Path,
) -> (AssignmentId, yard_agent_shim::launch::AssignmentDetails) {
    let gate_file = gate_dir.join(allocation.to_string());
    let gate_file = gate_file.display();
    let yaml = format!(
        "command: 'while [ ! -e {gate_file} ]; do sleep 0.1; done; exit {allocation}'\n\
         array: 0-3\nstop: {{grace: 10s}}"
    );
    let mut details = details_from_yaml(&yaml);
    details.job = JobId(allocation);
    (assignment_id(allocation), details)
}

/// The desired set's entry that runs a chain. The job's id equals the allocation number.
fn run_entry(allocation: u64, chain: Chain) -> DesiredAssignment {
    DesiredAssignment {
        job: JobId(allocation),
        ..desired_entry(allocation, chain, DesiredPhase::Run)
    }
}

/// Creates the gate file of a job, so that the job exits.
fn open_gate(gate_dir: &Path, allocation: u64) {
    File::create(gate_dir.join(allocation.to_string())).unwrap();
}

fn assert_running_jobs_survive_full_disk(resource: DiskResource) {
    let mount_point = tempfile::tempdir().unwrap();
    let gate_dir = tempfile::tempdir().unwrap();
    let gate_dir = gate_dir.path();
    let _disk = TestFileSystem::mount_with_options(
        mount_point.path(),
        "tmpfs",
        "size=32m,nr_inodes=1000,mode=755",
    );
    let data_dir = DataDirectory::new_in(mount_point.path());
    let mut reports = ReportLog::default();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let three_tasks =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let mut entries = vec![
        run_entry(1, single_task_chain()),
        run_entry(2, single_task_chain()),
        run_entry(3, single_task_chain()),
        run_entry(4, three_tasks),
    ];
    agent.send_desired_set(
        &desired_set(Generation(1), entries.clone()),
        &[1, 2, 3, 4].map(|allocation| gated_assignment(allocation, gate_dir)),
    );
    agent.wait_until(&mut reports, |reports| {
        (1..=4).all(|allocation| reports.started_count(assignment_id(allocation)) == 1)
    });

    let filler = mount_point.path().join("filler");
    exhaust(&filler, resource);
    // Job 1 exits while no agent runs, and the next agent reports it.
    agent.kill();
    open_gate(gate_dir, 1);
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Exited(1)], "{resource:?}");
    // One desired set cancels job 2 and adds job 5.
    let job_2_entry = &mut entries[1];
    job_2_entry.phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 10_000 };
    entries.push(run_entry(5, single_task_chain()));
    agent.send_desired_set(
        &desired_set(Generation(2), entries.clone()),
        &[gated_assignment(5, gate_dir)],
    );
    agent.wait_until(&mut reports, |reports| {
        reports.is_reaped(assignment_id(2)) && reports.is_reaped(assignment_id(5))
    });
    assert_eq!(reports.exit_causes(assignment_id(2)), [ExitCause::Cancelled], "{resource:?}");
    let disk_failure = ExitCause::PrepareFailed(PrepareStep::Disk);
    assert_eq!(reports.exit_causes(assignment_id(5)), [disk_failure], "{resource:?}");
    // The running task of a chain finishes. Later tasks either run, or fail because of the disk.
    open_gate(gate_dir, 4);
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(4)));
    let causes = reports.exit_causes(assignment_id(4));
    let is_expected = |cause: &ExitCause| [ExitCause::Exited(4), disk_failure].contains(cause);
    assert!(causes[0] == ExitCause::Exited(4) && causes.iter().all(is_expected), "{causes:?}");
    assert_eq!(causes.len(), 3, "{resource:?}");

    std::fs::remove_dir_all(&filler).unwrap();
    entries.push(run_entry(6, single_task_chain()));
    agent.send_desired_set(&desired_set(Generation(3), entries), &[gated_assignment(6, gate_dir)]);
    open_gate(gate_dir, 6);
    open_gate(gate_dir, 3);
    agent.wait_until(&mut reports, |reports| {
        reports.is_reaped(assignment_id(3)) && reports.is_reaped(assignment_id(6))
    });
    assert_eq!(reports.exit_causes(assignment_id(3)), [ExitCause::Exited(3)], "{resource:?}");
    assert_eq!(reports.exit_causes(assignment_id(6)), [ExitCause::Exited(6)], "{resource:?}");
    agent.shutdown();
}

#[yard_test::needs("root")]
#[test]
fn running_jobs_survive_a_disk_without_free_bytes_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    assert_running_jobs_survive_full_disk(DiskResource::Bytes);
}

#[yard_test::needs("root")]
#[test]
fn running_jobs_survive_a_disk_without_free_inodes_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    assert_running_jobs_survive_full_disk(DiskResource::Inodes);
}

/// Some file systems need free space even to overwrite a file, so on a full disk the agent may fail
/// to update its lease file.
#[test]
fn an_agent_survives_a_failed_write_of_its_lease_file() {
    let data_dir = DataDirectory::new();
    std::os::unix::fs::symlink("/dev/full", data_dir.path().join("lease")).unwrap();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let mut entry = run_entry(1, single_task_chain());
    agent.send_desired_set(
        &desired_set(Generation(1), vec![entry.clone()]),
        &[(assignment_id(1), details_from_yaml("command: 'true'"))],
    );
    agent.grant_lease(ONE_HOUR_MS);
    entry.phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    agent.send_desired_set(&desired_set(Generation(2), vec![entry]), &[]);
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert_eq!(reports.started_count(assignment_id(1)), 0, "nothing starts without a lease");
    agent.shutdown();
}

/// A small disk has few inodes, and arrays have many tasks, so each task must use few files.
#[tokio::test]
async fn a_task_that_prints_nothing_leaves_only_one_log_file() {
    let mut node = TestNode::start().await;
    assert_eq!(node.run_to_exit(1, "command: 'true'").await, ExitCause::Exited(0));
    // `run_to_exit` always uses the harness's `JOB_ID`, 812. `0.1` is task 0, attempt 1.
    let entries = std::fs::read_dir(node.data_dir.path().join("logs/812/0.1")).unwrap().flatten();
    let files: Vec<_> = entries.map(|entry| entry.file_name()).collect();
    assert_eq!(files, ["0.out"]);
    node.driver.shutdown().await.unwrap();
}
