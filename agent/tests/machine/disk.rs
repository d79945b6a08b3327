//! A node's disk: per-job quotas, the minimum free space, and the size limit of logs. Tests
//! whose names end in `_as_root` must be run as root.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, JOB_ID, TestNode, assignment_id, desired_entry, details_from_yaml,
    is_alive, single_task_chain,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::path::Path;
use yard_agent_base::logs::{AttemptLogs, LogPiece, StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, JobId};
use yard_core::agent::DesiredPhase;

#[tokio::test]
async fn only_the_job_that_exceeds_its_disk_quota_is_killed() {
    let mut node = TestNode::start().await;
    let run_entry = |allocation| desired_entry(allocation, single_task_chain(), DesiredPhase::Run);
    let mut over_quota_job =
        details_from_yaml("command: head -c 20000000 /dev/zero >$YARD_JOB_TEMP/x; sleep 1000");
    over_quota_job.amounts.disk_bytes = 10_000_000;
    let mut within_quota_job =
        details_from_yaml("command: echo $$; head -c 5000000 /dev/zero >x; exec sleep 1000");
    within_quota_job.job = JobId(2);
    within_quota_job.amounts.disk_bytes = 10_000_000;
    node.send_desired_set(
        vec![run_entry(1), run_entry(2)],
        vec![(assignment_id(1), over_quota_job), (assignment_id(2), within_quota_job)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::DiskFull]);
    // This is the stdout of job 2, task 0, attempt 1, rank 0, which holds the rank's pid.
    let stdout = std::fs::read_to_string(node.data_dir.path().join("logs/2/0.1/0.out")).unwrap();
    assert!(is_alive(stdout.trim().parse().unwrap()), "the other job was killed too");
    assert_eq!(node.report_log.exit_causes(assignment_id(2)), []);
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(2))).await;
}

#[tokio::test]
async fn logs_count_towards_the_disk_quota() {
    let mut node = TestNode::start().await;
    let mut verbose_job = details_from_yaml("command: head -c 20000000 /dev/zero; sleep 1000");
    verbose_job.amounts.disk_bytes = 10_000_000;
    node.start_assignment(1, verbose_job).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::DiskFull]);
}

/// An in-memory file system for a test, which is unmounted on drop.
pub(crate) struct TestFileSystem<'a> {
    mount_point: &'a Path,
}

impl<'a> TestFileSystem<'a> {
    pub(crate) fn mount_with_options(
        path: &'a Path,
        fs_type: &str,
        options: &str,
    ) -> TestFileSystem<'a> {
        mount(Some(fs_type), path, Some(fs_type), MsFlags::empty(), Some(options)).unwrap();
        TestFileSystem { mount_point: path }
    }

    /// Mounts a file system that cannot punch holes in files.
    fn mount_without_hole_punching(path: &'a Path) -> TestFileSystem<'a> {
        TestFileSystem::mount_with_options(path, "ramfs", "mode=755")
    }

    fn mount_32_mib(path: &'a Path) -> TestFileSystem<'a> {
        TestFileSystem::mount_with_options(path, "tmpfs", "size=32m,mode=755")
    }
}

impl Drop for TestFileSystem<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.mount_point, MntFlags::MNT_DETACH);
    }
}

#[yard_test::needs("root")]
#[tokio::test]
async fn a_nearly_full_disk_prevents_job_starts_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mount_point = tempfile::tempdir().unwrap();
    let _disk = TestFileSystem::mount_32_mib(mount_point.path());
    let data_dir = DataDirectory::new_in(mount_point.path());
    let filler = mount_point.path().join("filler");
    std::fs::write(&filler, vec![1; 31 << 20]).unwrap();
    let mut node = TestNode::start_with(data_dir, "n1", |_| {}).await;
    let cause = node.run_to_exit(1, "command: 'true'").await;
    assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Disk));
    let stderr = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(
        stderr.starts_with("less than 5 % of the bytes of the disk of node n1 are free"),
        "{stderr}"
    );
    std::fs::remove_file(&filler).unwrap();
    assert_eq!(node.run_to_exit(2, "command: 'true'").await, ExitCause::Exited(0));
    node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn orphaned_scratch_directories_are_removed() {
    let data_dir = DataDirectory::new();
    let orphaned_dirs = ["jobs/7/1-0/tmp", "jobs/7/2-0"];
    for path in orphaned_dirs {
        // An empty directory counts as the agent's only if it has the agent's mode.
        yard_agent_base::task_files::create_directories(&data_dir.path().join(path), 0o711)
            .unwrap();
    }
    let node = TestNode::start_with(data_dir, "n1", |_| {}).await;
    for path in orphaned_dirs {
        assert!(!node.data_dir.path().join(path).exists(), "{path}");
    }
    node.driver.shutdown().await.unwrap();
}

#[yard_test::needs("root")]
#[tokio::test]
async fn logs_are_limited_on_a_file_system_that_cannot_punch_holes_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mount_point = tempfile::tempdir().unwrap();
    let _disk = TestFileSystem::mount_without_hole_punching(mount_point.path());
    let mut node =
        TestNode::start_with(DataDirectory::new_in(mount_point.path()), "n1", |_| {}).await;
    // The 500,000 lines take 3.4 MB, which exceeds the limit.
    let yaml = "command: seq 500000; echo done >&2; exit 3\nlogs: {max_per_rank: 1MiB}";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(3));
    let logs =
        AttemptLogs::new(&Paths::new(node.data_dir.path()), JOB_ID, FIRST_TASK, AttemptNumber(1));
    let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
    let expected_log: String = (1..=500_000).map(|line| format!("{line}\n")).collect();
    assert_eq!(
        reader.size().unwrap(),
        expected_log.len() as u64,
        "the size includes the dropped bytes"
    );
    let mut offset = 0;
    let mut retained_bytes = 0;
    let mut gap_count = 0;
    while offset < expected_log.len() {
        match reader.read(offset as u64, 100_000).unwrap() {
            LogPiece::Bytes(bytes) => {
                assert_eq!(
                    bytes,
                    &expected_log.as_bytes()[offset..offset + bytes.len()],
                    "at {offset}"
                );
                assert!(!bytes.is_empty(), "at {offset}");
                offset += bytes.len();
                retained_bytes += bytes.len();
            }
            LogPiece::Gap { resume_offset, .. } => {
                offset = resume_offset as usize;
                gap_count += 1;
            }
        }
    }
    assert_eq!(gap_count, 1);
    assert!((256 << 10..=1 << 20).contains(&retained_bytes), "{retained_bytes}");
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr), "done\n");
}
