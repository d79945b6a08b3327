//! The ranks' stdout and stderr, including when programs reopen them by path.

use crate::machine::harness::{Node, assignment, desired_entry, id, single_task};
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

const OPENS: &str = "echo a; echo b > /dev/stdout; echo c | tee /dev/stderr; \
                     echo d > /proc/self/fd/2; sh -c 'echo e > /dev/stdout'; echo f";

#[tokio::test]
async fn reopened_streams_append_for_any_user_as_root() {
    let mut node = Node::start().await;
    // Let other users traverse the directory.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    std::fs::set_permissions(node.root.path(), mode).unwrap();
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    for (allocation, login) in (1..).zip(["root", "nobody"]) {
        let mut detail = assignment(&format!("prepare: {OPENS}\ncommand: {OPENS}"));
        detail.login = Some(login.into());
        let job = yard_common::id::JobId(812);
        let logs =
            yard_agent_base::paths::Paths::new(node.root.path()).logs().join(job.to_string());
        let _ = std::fs::remove_dir_all(logs);
        let entry = desired_entry(allocation, single_task(), DesiredPhase::Run);
        node.send_desired(vec![entry], vec![(id(allocation), detail)]).await;
        node.wait_until(|received| received.is_reaped(id(allocation))).await;
        for writer in [Writer::Prepare, Writer::Rank(0)] {
            let out = node.output(0, writer, Kind::Out);
            let err = node.output(0, writer, Kind::Err);
            assert_eq!((out.as_str(), err.as_str()), ("a\nb\nc\ne\nf\n", "c\nd\n"), "{login}");
        }
        assert_eq!(node.received.causes(id(allocation)), [ExitCause::Exited(0)]);
    }
}

#[tokio::test]
async fn logs_are_complete_when_the_job_exits() {
    let mut node = Node::start().await;
    let yaml = "ranks_per_node: 3\ncommand: seq 1 300000";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let expected: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    let logs = yard_agent_base::paths::Paths::new(node.root.path()).attempt_logs(
        yard_common::id::JobId(812),
        0,
        yard_common::id::AttemptNumber(1),
    );
    for rank in 0..3 {
        let actual = std::fs::read_to_string(logs.join(format!("{rank}.out"))).unwrap();
        assert!(actual == expected, "{} bytes of {}", actual.len(), expected.len());
    }
}

/// The shim watches log files with `inotify`. Closing an instance waits for all CPUs, so all tasks
/// share one. Watch descriptors keep increasing within an instance; a new one would restart at 1.
#[tokio::test]
async fn a_shim_uses_one_inotify_instance_for_all_its_tasks() {
    const TASKS: u32 = 5;
    let mut node = Node::start().await;
    let detail = assignment("command: 'grep -h ^inotify /proc/$PPID/fdinfo/*'\narray: 0-4");
    let tasks = TaskRange { first: 0, len: TASKS };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    node.send_desired(vec![desired_entry(1, chain, DesiredPhase::Run)], vec![(id(1), detail)])
        .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let mut watched = std::collections::BTreeSet::new();
    for task in 0..TASKS {
        let text = node.output(task, Writer::Rank(0), Kind::Out);
        let descriptors =
            text.lines().filter_map(|line| line.split(' ').nth(1).map(str::to_string));
        let descriptors: Vec<String> = descriptors.collect();
        assert_eq!(descriptors.len(), 2, "of task {task}, output and errors: {text}");
        watched.extend(descriptors);
    }
    assert_eq!(watched.len(), 2 * TASKS as usize, "{watched:?}");
}
