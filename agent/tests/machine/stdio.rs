//! The ranks' stdout and stderr, including when programs reopen them by path.

use crate::machine::harness::{
    FIRST_TASK, JOB_ID, TestNode, assignment_id, desired_entry, details_from_yaml,
};
use yard_agent_base::logs::{AttemptLogs, StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

/// The allocation of the tests that run only one assignment.
const ALLOCATION: u64 = 1;

/// A shell script that writes to stdout and stderr, also by reopening them through paths.
const REOPEN_STREAMS_SCRIPT: &str = "echo a; echo b > /dev/stdout; echo c | tee /dev/stderr; \
                     echo d > /proc/self/fd/2; sh -c 'echo e > /dev/stdout'; echo f";

/// The test itself must run as root, because it runs jobs under two accounts: `root` and `nobody`.
#[yard_test::needs("root")]
#[tokio::test]
async fn reopening_stdout_or_stderr_appends_to_the_log_when_run_as_root() {
    let mut node = TestNode::start().await;
    // Let other users traverse the data directory.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    std::fs::set_permissions(node.data_dir.path(), mode).unwrap();
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    for (allocation, login) in (1..).zip(["root", "nobody"]) {
        let mut assignment = details_from_yaml(&format!(
            "prepare: {REOPEN_STREAMS_SCRIPT}\ncommand: {REOPEN_STREAMS_SCRIPT}"
        ));
        assignment.login = Some(login.into());
        // Both allocations run the same task, so remove the logs of the previous one.
        let job_log_dir = Paths::new(node.data_dir.path()).logs_root().join(JOB_ID.to_string());
        let _ = std::fs::remove_dir_all(job_log_dir);
        node.start_assignment(allocation, assignment).await;
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        for writer in [WriterId::Prepare, WriterId::Rank(0)] {
            let stdout = node.read_log(FIRST_TASK, writer, StreamKind::Stdout);
            let stderr = node.read_log(FIRST_TASK, writer, StreamKind::Stderr);
            assert_eq!(
                (stdout.as_str(), stderr.as_str()),
                ("a\nb\nc\ne\nf\n", "c\nd\n"),
                "{login}"
            );
        }
        assert_eq!(node.report_log.exit_causes(assignment_id(allocation)), [ExitCause::Exited(0)]);
    }
}

#[tokio::test]
async fn logs_are_complete_when_the_job_exits() {
    let mut node = TestNode::start().await;
    let yaml = "ranks_per_node: 3\ncommand: seq 1 300000";
    assert_eq!(node.run_to_exit(ALLOCATION, yaml).await, ExitCause::Exited(0));
    let expected: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    let log_dir =
        Paths::new(node.data_dir.path()).attempt_logs(JOB_ID, FIRST_TASK, AttemptNumber(1));
    for rank in 0..3 {
        let actual = std::fs::read_to_string(log_dir.join(format!("{rank}.out"))).unwrap();
        assert!(actual == expected, "{} bytes of {}", actual.len(), expected.len());
    }
}

#[tokio::test]
async fn only_the_tasks_of_a_chain_that_print_have_log_files() {
    let mut node = TestNode::start().await;
    let assignment =
        details_from_yaml("command: '[ $YARD_TASK_INDEX != 1 ] || echo one'\narray: 0-2");
    let tasks = TaskRange { first: 0, len: 3 };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    let entry = desired_entry(ALLOCATION, chain, DesiredPhase::Run);
    node.send_desired_set(vec![entry], vec![(assignment_id(ALLOCATION), assignment)]).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
    let paths = Paths::new(node.data_dir.path());
    let stream_counts = [0, 1, 2].map(|task| {
        AttemptLogs::new(&paths, JOB_ID, task, AttemptNumber(1)).streams().unwrap().len()
    });
    assert_eq!(stream_counts, [0, 1, 0]);
    assert_eq!(node.read_log(1, WriterId::Rank(0), StreamKind::Stdout), "one\n");
}

/// The shim watches the ranks' stdout and stderr pipes with `inotify`. Closing an inotify instance
/// is slow, since the kernel waits for all CPUs, so a shim uses one instance for all its tasks.
/// Watch descriptors keep increasing within an instance, while a new instance would restart at 1.
/// So distinct watch descriptors prove that the tasks share the instance.
#[tokio::test]
async fn a_shim_uses_one_inotify_instance_for_all_its_tasks() {
    const TASK_COUNT: u32 = 5;
    let mut node = TestNode::start().await;
    let assignment =
        details_from_yaml("command: 'grep -h ^inotify /proc/$PPID/fdinfo/*'\narray: 0-4");
    let tasks = TaskRange { first: 0, len: TASK_COUNT };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    node.send_desired_set(
        vec![desired_entry(ALLOCATION, chain, DesiredPhase::Run)],
        vec![(assignment_id(ALLOCATION), assignment)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
    let mut distinct_descriptors = std::collections::BTreeSet::new();
    for task in 0..TASK_COUNT {
        let fdinfo = node.read_log(task, WriterId::Rank(0), StreamKind::Stdout);
        let descriptors =
            fdinfo.lines().filter_map(|line| line.split(' ').nth(1).map(str::to_string));
        let descriptors: Vec<String> = descriptors.collect();
        assert_eq!(
            descriptors.len(),
            2,
            "task {task} has one watch for stdout and one for stderr: {fdinfo}"
        );
        distinct_descriptors.extend(descriptors);
    }
    assert_eq!(distinct_descriptors.len(), 2 * TASK_COUNT as usize, "{distinct_descriptors:?}");
}
