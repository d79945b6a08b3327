//! A disk that is out of bytes or inodes: running jobs finish even if the agent restarts, and new
//! jobs fail with the disk as their cause.

use crate::machine::disk::Disk;
use crate::machine::harness::{
    Agent, LONG_MS, Node, ReportLog, Root, assignment, desired_entry, desired_set, id, single_task,
};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, JobId, TaskRange};
use yard_core::agent::{AssignmentId, Chain, ChainLink, DesiredAssignment, DesiredPhase};

/// The resource that the disk has run out of.
#[derive(Clone, Copy, Debug)]
enum Exhausted {
    Bytes,
    Files,
}

/// Uses up the resource with files in a new directory.
fn fill(directory: &Path, exhausted: Exhausted) {
    std::fs::create_dir(directory).unwrap();
    if let Exhausted::Files = exhausted {
        let mut names = (0..).map(|nth: u32| directory.join(nth.to_string()));
        while names.next().is_some_and(|name| File::create(name).is_ok()) {}
        return;
    }
    let mut file = File::create(directory.join("zeros")).unwrap();
    for len in [1 << 20, 4_096, 1] {
        while file.write_all(&vec![0; len]).is_ok() {}
    }
}

/// A job that waits for its gate file, and then exits with its allocation number.
fn job(allocation: u64, gates: &Path) -> (AssignmentId, yard_agent_shim::launch::Assignment) {
    let gate = gates.join(allocation.to_string());
    let gate = gate.display();
    let yaml = format!(
        "command: 'while [ ! -e {gate} ]; do sleep 0.1; done; exit {allocation}'\n\
         array: 0-3\nstop: {{grace: 10s}}"
    );
    let mut assignment = assignment(&yaml);
    assignment.job = JobId(allocation);
    (id(allocation), assignment)
}

fn run(allocation: u64, chain: Chain) -> DesiredAssignment {
    DesiredAssignment {
        job: JobId(allocation),
        ..desired_entry(allocation, chain, DesiredPhase::Run)
    }
}

fn open_gate(gates: &Path, allocation: u64) {
    File::create(gates.join(allocation.to_string())).unwrap();
}

fn check_full_disk(exhausted: Exhausted) {
    let mount_point = tempfile::tempdir().unwrap();
    let gates = tempfile::tempdir().unwrap();
    let gates = gates.path();
    let _disk = Disk::with(mount_point.path(), "tmpfs", "size=32m,nr_inodes=1000,mode=755");
    let root = Root::below(mount_point.path());
    let mut received = ReportLog::default();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let three_tasks =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let mut jobs = vec![
        run(1, single_task()),
        run(2, single_task()),
        run(3, single_task()),
        run(4, three_tasks),
    ];
    agent.send_desired(
        &desired_set(1, jobs.clone()),
        &[1, 2, 3, 4].map(|allocation| job(allocation, gates)),
    );
    agent.wait_until(&mut received, |received| {
        (1..=4).all(|allocation| received.started(id(allocation)) == 1)
    });

    let filler = mount_point.path().join("filler");
    fill(&filler, exhausted);
    // Job 1 exits while no agent runs, and the next agent reports it.
    agent.kill();
    open_gate(gates, 1);
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert_eq!(received.causes(id(1)), [ExitCause::Exited(1)], "{exhausted:?}");
    // One desired set cancels job 2 and adds job 5.
    jobs[1].phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 10_000 };
    jobs.push(run(5, single_task()));
    agent.send_desired(&desired_set(2, jobs.clone()), &[job(5, gates)]);
    agent.wait_until(&mut received, |received| {
        received.is_reaped(id(2)) && received.is_reaped(id(5))
    });
    assert_eq!(received.causes(id(2)), [ExitCause::Cancelled], "{exhausted:?}");
    let disk = ExitCause::PrepareFailed(PrepareStep::Disk);
    assert_eq!(received.causes(id(5)), [disk], "{exhausted:?}");
    // The running task of a chain finishes. Later tasks either run, or fail because of the disk.
    open_gate(gates, 4);
    agent.wait_until(&mut received, |received| received.is_reaped(id(4)));
    let causes = received.causes(id(4));
    let is_fine = |cause: &ExitCause| [ExitCause::Exited(4), disk].contains(cause);
    assert!(causes[0] == ExitCause::Exited(4) && causes.iter().all(is_fine), "{causes:?}");
    assert_eq!(causes.len(), 3, "{exhausted:?}");

    std::fs::remove_dir_all(&filler).unwrap();
    jobs.push(run(6, single_task()));
    agent.send_desired(&desired_set(3, jobs), &[job(6, gates)]);
    open_gate(gates, 6);
    open_gate(gates, 3);
    agent.wait_until(&mut received, |received| {
        received.is_reaped(id(3)) && received.is_reaped(id(6))
    });
    assert_eq!(received.causes(id(3)), [ExitCause::Exited(3)], "{exhausted:?}");
    assert_eq!(received.causes(id(6)), [ExitCause::Exited(6)], "{exhausted:?}");
    agent.shutdown();
}

#[test]
fn running_jobs_survive_a_disk_without_free_bytes_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    check_full_disk(Exhausted::Bytes);
}

#[test]
fn running_jobs_survive_a_disk_without_free_inodes_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    check_full_disk(Exhausted::Files);
}

/// Some file systems need free space even to overwrite a file.
#[test]
fn an_agent_survives_a_failed_write_of_its_lease_file() {
    let root = Root::new();
    std::os::unix::fs::symlink("/dev/full", root.path().join("lease")).unwrap();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let mut job = run(1, single_task());
    agent.send_desired(
        &desired_set(1, vec![job.clone()]),
        &[(id(1), assignment("command: 'true'"))],
    );
    agent.lease(LONG_MS);
    job.phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    agent.send_desired(&desired_set(2, vec![job]), &[]);
    let mut received = ReportLog::default();
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert_eq!(received.started(id(1)), 0, "nothing starts without a lease");
    agent.shutdown();
}

/// A small disk has few inodes, and arrays have many tasks.
#[tokio::test]
async fn a_tiny_task_leaves_only_one_log_file() {
    let mut node = Node::start().await;
    assert_eq!(node.run_to_exit(1, "command: 'true'").await, ExitCause::Exited(0));
    let files = std::fs::read_dir(node.root.path().join("logs/812/0.1")).unwrap().flatten();
    let files: Vec<_> = files.map(|entry| entry.file_name()).collect();
    assert_eq!(files, ["0.out"]);
    node.handle.shutdown().await.unwrap();
}
