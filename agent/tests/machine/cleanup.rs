//! Files that jobs leave on a node's disk cannot crash or block its agent.
//!
//! The first argument of `run_to_exit` and `start_job` is an allocation id. A test whose name ends
//! in `_as_root` needs root.

use crate::machine::harness::{AgentProcess, DataDirectory, TestNode, assignment_id, eventually};
use std::path::Path;
use std::time::{Duration, Instant};
use yard_common::ExitCause;

/// Creates 16,000 nested directories. A recursive removal would overflow the stack.
const DEEP_TREE_SCRIPT: &str = "import os\nos.chdir(os.environ['YARD_JOB_TEMP'])\n\
                    for _ in range(16000):\n  os.mkdir('d')\n  os.chdir('d')";

fn is_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// A data directory in memory, if possible: some disks take milliseconds to remove a directory.
fn fast_data_directory() -> DataDirectory {
    let shm = Path::new("/dev/shm");
    if shm.is_dir() { DataDirectory::new_in(shm) } else { DataDirectory::new() }
}

#[yard_test::needs("python3")]
#[tokio::test]
async fn an_agent_survives_a_very_deep_directory_tree() {
    let mut node = TestNode::start_with(fast_data_directory(), "n1", |_| {}).await;
    assert_eq!(
        node.run_to_exit(1, &format!("command: [python3, -c, {DEEP_TREE_SCRIPT:?}]")).await,
        ExitCause::Exited(0)
    );
    node.send_desired_set(Vec::new(), Vec::new()).await;
    let jobs_dir = node.data_dir.path().join("jobs");
    // The files of a finished job are moved here, and then deleted in the background.
    let trash = node.data_dir.path().join("trash");
    eventually("the job's files are removed", || is_empty(&jobs_dir) && is_empty(&trash));
    assert_eq!(node.run_to_exit(2, "command: 'true'").await, ExitCause::Exited(0));
    assert!(node.driver.watch_cleanup_failure().borrow().is_none());
    node.driver.shutdown().await.unwrap();
}

/// The trash is the directory to which the agent moves the files of finished jobs, to delete them
/// in the background. If a deep tree in it crashed the agent, that would happen at every restart.
#[yard_test::needs("python3")]
#[test]
fn an_agent_starts_with_a_very_deep_tree_in_its_trash() {
    let data_dir = fast_data_directory();
    let trash = data_dir.path().join("trash");
    std::fs::create_dir_all(trash.join("0000000000000001")).unwrap();
    let mut create_tree = std::process::Command::new("python3");
    create_tree.args(["-c", DEEP_TREE_SCRIPT]).env("YARD_JOB_TEMP", trash.join("0000000000000001"));
    assert!(create_tree.status().unwrap().success());
    let agent = AgentProcess::start(data_dir.path());
    eventually("the trash is empty", || is_empty(&trash));
    agent.shutdown();
}

/// The slow test tier sets `YARD_ALL_MOMENTS=1`. This test then runs at full scale: it uses a
/// million files on a real disk, and prints the timing.
#[yard_test::needs("python3")]
#[tokio::test]
async fn other_jobs_run_while_many_files_are_removed() {
    let is_full_scale = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let file_count = if is_full_scale { 1_000_000 } else { 5_000 };
    let data_dir = if is_full_scale { DataDirectory::new() } else { fast_data_directory() };
    let mut node = TestNode::start_with(data_dir, "n1", |_| {}).await;
    let script = format!("import os\nfor n in range({file_count}):\n  os.mknod(str(n))");
    let yaml = format!("command: [python3, -c, {script:?}]");
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    let removal_started_at = Instant::now();
    let trash = node.data_dir.path().join("trash");
    let mut job_count = 1;
    let mut longest_run = Duration::ZERO;
    // Run at least one further job, and continue until the first job's files are deleted.
    while job_count == 1 || !is_empty(&trash) {
        let job_started_at = Instant::now();
        job_count += 1;
        let allocation_id = job_count;
        assert_eq!(node.run_to_exit(allocation_id, "command: 'true'").await, ExitCause::Exited(0));
        longest_run = longest_run.max(job_started_at.elapsed());
    }
    let removal_time = removal_started_at.elapsed();
    println!("{file_count} files: {removal_time:?}, {job_count} jobs, the longest {longest_run:?}");
    assert!(node.driver.watch_cleanup_failure().borrow().is_none());
    node.driver.shutdown().await.unwrap();
}

/// The agent does not remove a mount that a job left behind; only an operator may. If the mount
/// covers the scratch directory itself, that directory cannot even be moved to the trash.
#[yard_test::needs("root")]
#[tokio::test]
async fn a_leftover_mount_is_reported_and_not_emptied_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    // `jobs/812/1-0` is the scratch directory of the harness's job 812, for allocation 1.
    for relative_path in ["jobs/812/1-0/m", "jobs/812/1-0"] {
        let mut node = TestNode::start().await;
        let target = node.data_dir.path().join(relative_path);
        // The job runs until this file exists.
        let gate_file = node.data_dir.path().join("gate");
        let wait_for_gate = format!("until test -e {}; do sleep 0.1; done", gate_file.display());
        node.start_job(1, &format!("command: 'mkdir $YARD_JOB_TEMP/m; {wait_for_gate}'")).await;
        eventually("the directory is there", || {
            node.data_dir.path().join("jobs/812/1-0/m").is_dir()
        });
        let mount_source = tempfile::tempdir().unwrap();
        std::fs::write(mount_source.path().join("kept"), "").unwrap();
        let bind_flag = nix::mount::MsFlags::MS_BIND;
        nix::mount::mount(
            Some(mount_source.path()),
            &target,
            None::<&str>,
            bind_flag,
            None::<&str>,
        )
        .unwrap();
        std::fs::write(&gate_file, "").unwrap();
        node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        let mut cleanup_failure_rx = node.driver.watch_cleanup_failure();
        let failure = cleanup_failure_rx.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        assert!(failure.reason.ends_with(": it contains a mount point"), "{failure:?}");
        assert!(mount_source.path().join("kept").exists());
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let data_dir = node.data_dir.path().display().to_string();
        let mut mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        let mount_point = mount_points.find(|path| path.starts_with(&data_dir)).unwrap();
        let job_directory = mount_point.strip_suffix("/m").unwrap_or(mount_point);
        assert!(failure.reason.contains(job_directory), "{failure:?}, {mount_point}");
        nix::mount::umount(mount_point).unwrap();
        node.driver.retry_cleanup().await.unwrap();
        cleanup_failure_rx.wait_for(Option::is_none).await.unwrap();
        assert!(is_empty(&node.data_dir.path().join("trash")));
        assert!(!target.exists());
        node.driver.shutdown().await.unwrap();
    }
}
