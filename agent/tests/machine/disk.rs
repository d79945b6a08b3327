//! A node's disk: per-job quotas, and the reserve of free space.

use crate::machine::harness::{Node, Root, assignment, desired_entry, id, is_alive, single_task};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::path::Path;
use yard_agent_base::logs::{AttemptLogs, Kind, Piece, Writer};
use yard_agent_base::paths::Paths;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, JobId};
use yard_core::agent::DesiredPhase;

#[tokio::test]
async fn only_the_job_that_exceeds_its_disk_quota_is_killed() {
    let mut node = Node::start().await;
    let run = |allocation| desired_entry(allocation, single_task(), DesiredPhase::Run);
    let mut greedy =
        assignment("command: head -c 20000000 /dev/zero >$YARD_JOB_TEMP/x; sleep 1000");
    greedy.amounts.disk_bytes = 10_000_000;
    let mut modest = assignment("command: echo $$; head -c 5000000 /dev/zero >x; exec sleep 1000");
    modest.job = JobId(2);
    modest.amounts.disk_bytes = 10_000_000;
    node.send_desired(vec![run(1), run(2)], vec![(id(1), greedy), (id(2), modest)]).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::DiskFull]);
    let out = std::fs::read_to_string(node.root.path().join("logs/2/0.1/0.out")).unwrap();
    assert!(is_alive(out.trim().parse().unwrap()), "its neighbour ended too");
    assert_eq!(node.received.causes(id(2)), []);
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(2))).await;
}

#[tokio::test]
async fn logs_count_towards_the_disk_quota() {
    let mut node = Node::start().await;
    let mut loud = assignment("command: head -c 20000000 /dev/zero; sleep 1000");
    loud.amounts.disk_bytes = 10_000_000;
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), loud)],
    )
    .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::DiskFull]);
}

/// A small file system, which is unmounted on drop.
pub(crate) struct Disk<'a>(&'a Path);

impl<'a> Disk<'a> {
    pub(crate) fn with(path: &'a Path, kind: &str, options: &str) -> Disk<'a> {
        mount(Some(kind), path, Some(kind), MsFlags::empty(), Some(options)).unwrap();
        Disk(path)
    }

    /// A file system that cannot punch holes in files.
    fn without_holes(path: &'a Path) -> Disk<'a> {
        Disk::with(path, "ramfs", "mode=755")
    }

    fn mount(path: &'a Path) -> Disk<'a> {
        Disk::with(path, "tmpfs", "size=32m,mode=755")
    }
}

impl Drop for Disk<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
async fn nothing_new_starts_on_a_disk_that_is_nearly_full_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mount_point = tempfile::tempdir().unwrap();
    let _disk = Disk::mount(mount_point.path());
    let root = Root::below(mount_point.path());
    let filler = mount_point.path().join("filler");
    std::fs::write(&filler, vec![1; 31 << 20]).unwrap();
    let mut node = Node::with(root, "n1", |_| {}).await;
    let cause = node.run_to_exit(1, "command: 'true'").await;
    assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Disk));
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(
        text.starts_with("less than 5 % of the bytes of the disk of node n1 are free"),
        "{text}"
    );
    std::fs::remove_file(&filler).unwrap();
    assert_eq!(node.run_to_exit(2, "command: 'true'").await, ExitCause::Exited(0));
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn orphaned_scratch_directories_are_removed() {
    let root = Root::new();
    let orphans = ["jobs/7/1-0/tmp", "jobs/7/2-0"];
    for path in orphans {
        std::fs::create_dir_all(root.path().join(path)).unwrap();
    }
    let node = Node::with(root, "n1", |_| {}).await;
    for path in orphans {
        assert!(!node.root.path().join(path).exists(), "{path}");
    }
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn logs_are_limited_on_a_file_system_without_holes_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mount_point = tempfile::tempdir().unwrap();
    let _disk = Disk::without_holes(mount_point.path());
    let mut node = Node::with(Root::below(mount_point.path()), "n1", |_| {}).await;
    // 500,000 lines have 3.4 MB.
    let yaml = "command: seq 500000; echo said >&2; exit 3\nlogs: {max_per_rank: 1MiB}";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(3));
    let logs = AttemptLogs::new(&Paths::new(node.root.path()), JobId(812), 0, AttemptNumber(1));
    let reader = logs.open(Writer::Rank(0), Kind::Out).unwrap();
    let text: String = (1..=500_000).map(|line| format!("{line}\n")).collect();
    assert_eq!(reader.size().unwrap(), text.len() as u64, "offsets stay");
    let mut offset = 0;
    let mut kept = 0;
    let mut gaps = 0;
    while offset < text.len() {
        match reader.read(offset as u64, 100_000).unwrap() {
            Piece::Bytes(bytes) => {
                assert_eq!(bytes, &text.as_bytes()[offset..offset + bytes.len()], "at {offset}");
                assert!(!bytes.is_empty(), "at {offset}");
                offset += bytes.len();
                kept += bytes.len();
            }
            Piece::Gap { upto, .. } => {
                offset = upto as usize;
                gaps += 1;
            }
        }
    }
    assert_eq!(gaps, 1);
    assert!((256 << 10..=1 << 20).contains(&kept), "{kept}");
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Err), "said\n");
}
