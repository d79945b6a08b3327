//! Standard output and error, as programs open them by name.

use crate::machine::world::{Node, assignment, id, one, wanted};
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

const OPENS: &str = "echo a; echo b > /dev/stdout; echo c | tee /dev/stderr; \
                     echo d > /proc/self/fd/2; sh -c 'echo e > /dev/stdout'; echo f";

#[tokio::test]
async fn opened_anew_they_append_whoever_the_user_is_as_root() {
    let mut node = Node::start().await;
    // Somebody else must be able to pass.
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
        let wants = wanted(allocation, one(), DesiredPhase::Run);
        node.desire(vec![wants], vec![(id(allocation), detail)]).await;
        node.until(|heard| heard.is_reaped(id(allocation))).await;
        for writer in [Writer::Prepare, Writer::Rank(0)] {
            let (out, err) = (node.output(0, writer, Kind::Out), node.output(0, writer, Kind::Err));
            assert_eq!((out.as_str(), err.as_str()), ("a\nb\nc\ne\nf\n", "c\nd\n"), "{login}");
        }
        assert_eq!(node.heard.causes(id(allocation)), [ExitCause::Exited(0)]);
    }
}

#[tokio::test]
async fn all_that_was_written_is_there_at_the_end() {
    let mut node = Node::start().await;
    let yaml = "ranks_per_node: 3\ncommand: seq 1 300000";
    assert_eq!(node.end_of(1, yaml).await, ExitCause::Exited(0));
    let all: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    let logs = yard_agent_base::paths::Paths::new(node.root.path()).attempt_logs(
        yard_common::id::JobId(812),
        0,
        yard_common::id::AttemptNumber(1),
    );
    for rank in 0..3 {
        let found = std::fs::read_to_string(logs.join(format!("{rank}.out"))).unwrap();
        assert!(found == all, "{} bytes of {}", found.len(), all.len());
    }
}

/// The kernel tells a shim who writes by an `inotify`, and to close one waits for all processors:
/// so there is one for all tasks. It counts what it watches; a new one would begin at 1 again.
#[tokio::test]
async fn a_shim_hears_of_all_its_tasks_by_one_inotify() {
    const TASKS: u32 = 5;
    let mut node = Node::start().await;
    let detail = assignment("command: 'grep -h ^inotify /proc/$PPID/fdinfo/*'\narray: 0-4");
    let tasks = TaskRange { first: 0, len: TASKS };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    node.desire(vec![wanted(1, chain, DesiredPhase::Run)], vec![(id(1), detail)]).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let mut watched = std::collections::BTreeSet::new();
    for task in 0..TASKS {
        let text = node.output(task, Writer::Rank(0), Kind::Out);
        let own = text.lines().filter_map(|line| line.split(' ').nth(1).map(str::to_string));
        let own: Vec<String> = own.collect();
        assert_eq!(own.len(), 2, "of task {task}, output and errors: {text}");
        watched.extend(own);
    }
    assert_eq!(watched.len(), 2 * TASKS as usize, "{watched:?}");
}
