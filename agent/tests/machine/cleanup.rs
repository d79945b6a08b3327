//! Files that jobs leave on a node's disk cannot crash or block its agent.

use crate::machine::harness::{Agent, Node, Root, eventually, id};
use std::path::Path;
use std::time::{Duration, Instant};
use yard_common::ExitCause;

/// Creates 16,000 nested directories. A recursive removal would overflow the stack.
const DEEP: &str = "import os\nos.chdir(os.environ['YARD_JOB_TEMP'])\n\
                    for _ in range(16000):\n  os.mkdir('d')\n  os.chdir('d')";

fn is_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// A data directory in memory, if possible: some disks take milliseconds to remove a directory.
fn quick_root() -> Root {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { Root::below(memory) } else { Root::new() }
}

#[tokio::test]
async fn an_agent_survives_a_very_deep_directory_tree() {
    let mut node = Node::with(quick_root(), "n1", |_| {}).await;
    assert_eq!(
        node.run_to_exit(1, &format!("command: [python3, -c, {DEEP:?}]")).await,
        ExitCause::Exited(0)
    );
    node.send_desired(Vec::new(), Vec::new()).await;
    let jobs = node.root.path().join("jobs");
    let trash = node.root.path().join("trash");
    eventually("nothing is left of the job", || is_empty(&jobs) && is_empty(&trash));
    assert_eq!(node.run_to_exit(2, "command: 'true'").await, ExitCause::Exited(0));
    assert!(node.handle.cleanup_failure().borrow().is_none());
    node.handle.shutdown().await.unwrap();
}

/// If such a tree crashed the agent, it would do so at every restart.
#[test]
fn an_agent_starts_with_a_very_deep_tree_in_its_trash() {
    let root = quick_root();
    let trash = root.path().join("trash");
    std::fs::create_dir_all(trash.join("1")).unwrap();
    let mut deep = std::process::Command::new("python3");
    deep.args(["-c", DEEP]).env("YARD_JOB_TEMP", trash.join("1"));
    assert!(deep.status().unwrap().success());
    let agent = Agent::start(root.path());
    eventually("the trash is empty", || is_empty(&trash));
    agent.shutdown();
}

/// Other jobs run while many files are removed. With `YARD_ALL_MOMENTS=1`, the test uses a million
/// files on a real disk, and prints the timing.
#[tokio::test]
async fn other_jobs_run_while_many_files_are_removed() {
    let is_full_scale = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let (count, root) =
        if is_full_scale { (1_000_000, Root::new()) } else { (5_000, quick_root()) };
    let mut node = Node::with(root, "n1", |_| {}).await;
    let make = format!("import os\nfor n in range({count}):\n  os.mknod(str(n))");
    let make = format!("command: [python3, -c, {make:?}]");
    assert_eq!(node.run_to_exit(1, &make).await, ExitCause::Exited(0));
    let begin = Instant::now();
    let trash = node.root.path().join("trash");
    let mut others = 1;
    let mut longest = Duration::ZERO;
    while others == 1 || !is_empty(&trash) {
        let begin = Instant::now();
        others += 1;
        assert_eq!(node.run_to_exit(others, "command: 'true'").await, ExitCause::Exited(0));
        longest = longest.max(begin.elapsed());
    }
    println!("{count} files: {:?}, {others} jobs, the longest {longest:?}", begin.elapsed());
    assert!(node.handle.cleanup_failure().borrow().is_none());
    node.handle.shutdown().await.unwrap();
}

/// Only an operator can decide about a mount that a job left behind. If it covers the scratch
/// directory itself, that directory cannot even be moved to the trash.
#[tokio::test]
async fn a_leftover_mount_is_reported_and_its_contents_are_kept_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    for relative_path in ["jobs/812/1-0/m", "jobs/812/1-0"] {
        let mut node = Node::start().await;
        let target = node.root.path().join(relative_path);
        let gate = node.root.path().join("gate");
        let wait_for_gate = format!("until test -e {}; do sleep 0.1; done", gate.display());
        node.run(1, &format!("command: 'mkdir $YARD_JOB_TEMP/m; {wait_for_gate}'")).await;
        eventually("the directory is there", || node.root.path().join("jobs/812/1-0/m").is_dir());
        let other = tempfile::tempdir().unwrap();
        std::fs::write(other.path().join("kept"), "").unwrap();
        let bind = nix::mount::MsFlags::MS_BIND;
        let none = None::<&str>;
        nix::mount::mount(Some(other.path()), &target, none, bind, none).unwrap();
        std::fs::write(&gate, "").unwrap();
        node.wait_until(|received| received.is_reaped(id(1))).await;
        let mut cleanup_failure = node.handle.cleanup_failure();
        let failure = cleanup_failure.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        assert!(failure.reason.ends_with(": it contains a mount point"), "{failure:?}");
        assert!(other.path().join("kept").exists());
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let root = node.root.path().display().to_string();
        let mut mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        let mounted = mount_points.find(|path| path.starts_with(&root)).unwrap();
        let job_directory = mounted.strip_suffix("/m").unwrap_or(mounted);
        assert!(failure.reason.contains(job_directory), "{failure:?}, {mounted}");
        nix::mount::umount(mounted).unwrap();
        node.handle.retry_cleanup().await.unwrap();
        cleanup_failure.wait_for(Option::is_none).await.unwrap();
        assert!(is_empty(&node.root.path().join("trash")));
        assert!(!target.exists());
        node.handle.shutdown().await.unwrap();
    }
}
