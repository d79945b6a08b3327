//! Prepare steps and the job's `prepare` command: what runs before the ranks, and its cleanup.

use crate::machine::harness::{
    Agent, LONG_MS, Node, ReportLog, Root, TIMEOUT, assignment, desired_entry, desired_set,
    eventually, id, is_alive, need_cgroups, shim_directory, single_task,
};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

const FAILED: ExitCause = ExitCause::PrepareFailed(PrepareStep::Setup);

#[tokio::test]
async fn prepare_runs_once_before_all_tasks_of_a_chain() {
    let mut node = Node::start().await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let yaml = "command: echo $SEED; cat \"$YARD_JOB_TEMP/made\"\nargs: []\n\
                prepare: 'echo made for ${YARD_RANK-nobody} in $PWD by $SEED | tee -a \
                          \"$YARD_JOB_TEMP/made\"'\nenv: {SEED: \"7\"}\narray: 0-2";
    let detail = assignment(yaml);
    node.send_desired(vec![desired_entry(1, chain, DesiredPhase::Run)], vec![(id(1), detail)])
        .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Exited(0); 3]);
    let made = node.output(0, Writer::Prepare, Kind::Out);
    assert!(made.starts_with("made for nobody in /") && made.ends_with(" by 7\n"), "{made}");
    for task in 0..3 {
        assert_eq!(node.output(task, Writer::Rank(0), Kind::Out), format!("7\n{made}"));
    }
}

#[tokio::test]
async fn a_gang_is_ready_once_prepare_has_succeeded() {
    let mut node = Node::start().await;
    let directory = tempfile::tempdir().unwrap();
    let gate = directory.path().join("gate");
    let yaml = format!(
        "command: echo ran\nprepare: 'echo $$; while [ ! -e {} ]; do sleep 0.1; done'",
        gate.display()
    );
    let detail = assignment(&yaml);
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Prepare)],
        vec![(id(1), detail)],
    )
    .await;
    let logs = yard_agent_base::paths::Paths::new(node.root.path()).attempt_logs(
        yard_common::id::JobId(812),
        0,
        AttemptNumber(1),
    );
    let out = || std::fs::read_to_string(logs.join("prepare.out")).unwrap_or_default();
    eventually("it runs", || out().ends_with('\n'));
    assert!(!node.received.is_ready(id(1)));
    std::fs::write(&gate, "").unwrap();
    node.wait_until(|received| received.is_ready(id(1))).await;
    let pid: i32 = out().trim().parse().unwrap();
    assert!(!is_alive(pid), "prepare has exited");
    node.send_desired(vec![desired_entry(1, single_task(), DesiredPhase::Run)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "ran\n");
}

#[tokio::test]
async fn a_failed_prepare_logs_its_output_and_exit_code() {
    let mut node = Node::start().await;
    let yaml = "command: echo ran\nprepare: 'echo no such package >&2; exit 3'";
    assert_eq!(node.run_to_exit(1, yaml).await, FAILED);
    assert_eq!(node.received.started(id(1)), 0);
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert_eq!(text, "no such package\nthe prepare command failed: Exited(3)\n");
}

#[tokio::test]
async fn a_prepare_that_cannot_start_logs_the_reason() {
    let mut node = Node::start().await;
    let yaml = "command: echo ran\nprepare: [no-such-program]";
    assert_eq!(node.run_to_exit(1, yaml).await, FAILED);
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(text.starts_with("the prepare command did not start: No such file"), "{text}");
}

#[tokio::test]
async fn a_prepare_that_times_out_is_killed_with_its_children() {
    let mut node = Node::start().await;
    let yaml = "command: echo ran\nprepare: 'setsid sleep 1000 & echo $!; sleep 1000'\n\
                prepare_timeout: 1s";
    assert_eq!(node.run_to_exit(1, yaml).await, FAILED);
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert_eq!(text, "the prepare command took longer than its prepare_timeout of 1s\n");
    let orphan = node.output(0, Writer::Prepare, Kind::Out).trim().parse().unwrap();
    assert!(!is_alive(orphan), "process {orphan} was left behind");
}

#[tokio::test]
async fn orphans_of_prepare_are_killed_before_the_first_rank() {
    let mut node = Node::start().await;
    let yaml = "command: 'kill -0 $(cat $YARD_JOB_TEMP/pid) 2>/dev/null; echo $?'\n\
                prepare: 'setsid sleep 1000 & echo $! >$YARD_JOB_TEMP/pid'";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "1\n");
}

#[tokio::test]
async fn a_job_can_be_stopped_during_prepare() {
    let mut node = Node::start().await;
    let yaml =
        "command: echo ran\nprepare: 'trap \"\" TERM; echo $$; sleep 1000 & wait; sleep 1000'";
    node.run(1, yaml).await;
    let logs = yard_agent_base::paths::Paths::new(node.root.path()).attempt_logs(
        yard_common::id::JobId(812),
        0,
        AttemptNumber(1),
    );
    let out = || std::fs::read_to_string(logs.join("prepare.out")).unwrap_or_default();
    eventually("it runs", || out().ends_with('\n'));
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 600_000 };
    node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.started(id(1)), 0);
    assert!(!is_alive(out().trim().parse().unwrap()));
}

#[tokio::test]
async fn the_log_export_directory_is_created_before_prepare() {
    let mut node = Node::start().await;
    let directory = tempfile::tempdir().unwrap();
    let share = directory.path().join("new/share").display().to_string();
    let yaml = format!(
        "command: echo ran\nprepare: 'cd {share}/812 && find . -mindepth 1 | sort'\n\
         logs: {{dir: {share}}}"
    );
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    assert_eq!(node.output(0, Writer::Prepare, Kind::Out), "./attempt-1\n");
    let yaml = format!("{yaml}\narray: 4-5");
    assert_eq!(node.run_to_exit(2, &yaml).await, ExitCause::Exited(0));
    let out = node.output(0, Writer::Prepare, Kind::Out);
    assert!(out.ends_with("./task-0\n./task-0/attempt-1\n"), "{out}");
}

#[tokio::test]
async fn a_log_export_directory_that_cannot_be_created_is_named_with_its_node() {
    let mut node = Node::start().await;
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("file"), "").unwrap();
    let dir = directory.path().join("file/logs").display().to_string();
    let yaml = format!("command: echo ran\nlogs: {{dir: {dir}}}");
    let failed = ExitCause::PrepareFailed(PrepareStep::LogDir);
    assert_eq!(node.run_to_exit(1, &yaml).await, failed);
    assert_eq!(node.received.started(id(1)), 0);
    let text = node.output(0, Writer::Prepare, Kind::Err);
    let why = format!("logs.dir: cannot create {dir}/812/attempt-1 on node n1: Not a directory\n");
    assert!(text.starts_with(&why), "{text}");
    assert!(text.contains(&format!("create {dir} on every node")), "{text}");
}

#[tokio::test]
async fn the_log_export_directory_is_created_as_the_job_user_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let mut node = Node::with(Root::open_to_all(), "n1", |_| {}).await;
    let directory = Root::open_to_all();
    let failed = ExitCause::PrepareFailed(PrepareStep::LogDir);
    for (allocation, mode, cause) in [(1, 0o755, failed), (2, 0o777, ExitCause::Exited(0))] {
        let mode = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(directory.path(), mode).unwrap();
        let yaml = format!("command: echo ran\nlogs: {{dir: {}}}", directory.path().display());
        let mut detail = assignment(&yaml);
        detail.login = Some("nobody".into());
        let entry = desired_entry(allocation, single_task(), DesiredPhase::Run);
        node.send_desired(vec![entry], vec![(id(allocation), detail)]).await;
        node.wait_until(|received| received.is_reaped(id(allocation))).await;
        assert_eq!(node.received.causes(id(allocation)), [cause]);
    }
    let made = directory.path().join("812/attempt-1").metadata().unwrap();
    assert_eq!((made.uid(), made.gid()), (nobody.uid.as_raw(), nobody.gid.as_raw()));
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(text.contains("on node n1: Permission denied\n"), "{text}");
}

#[tokio::test]
async fn a_slow_step_is_reported() {
    let mut node = Node::start().await;
    node.run(1, "command: 'true'\nprepare: sleep 1000").await;
    let poll_step = async {
        loop {
            let (_, shares) = node.handle.statuses().await.unwrap();
            match shares.iter().find_map(|share| share.preparing.clone()) {
                Some(step) => break step,
                None => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
            }
        }
    };
    let (step, _) =
        tokio::time::timeout(TIMEOUT, poll_step).await.expect("the node reports its step");
    assert_eq!(step, "prepare");
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
}

#[tokio::test]
async fn a_step_that_takes_too_long_is_named() {
    let mut node = Node::start().await;
    node.run(1, "command: 'true'\nprepare: echo begun >&2; sleep 1000").await;
    while node.handle.statuses().await.unwrap().1.iter().all(|share| share.preparing.is_none()) {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    let phase = DesiredPhase::Stop { cause, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let errors = node.output(0, Writer::Prepare, Kind::Err);
    assert!(errors.starts_with("begun\nprepare: not ready after "), "{errors}");
}

/// The next agent undoes the steps that a killed agent could not.
#[test]
fn nothing_is_left_of_steps_whose_agent_was_killed_as_root() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let detail = assignment("command: 'true'\nprepare: touch $YARD_JOB_TEMP/begun; sleep 1000");
    agent.send_desired(
        &desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]),
        &[(id(1), detail)],
    );
    let job = root.path().join("jobs/812");
    eventually("a step runs", || job.join("1-0/begun").exists());
    agent.kill();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.send_desired(&desired_set(2, Vec::new()), &[]);
    agent.wait_until(&mut ReportLog::default(), |received| received.is_reaped(id(1)));
    let support = need_cgroups(root.path(), &[]);
    let groups = support.v2.iter().chain(support.v1.iter().map(|(_, path)| path));
    let groups: Vec<_> = groups.map(|group| group.join("1-0")).collect();
    eventually("nothing is left", || {
        let gone = [&job, &shim_directory(root.path(), 1)].map(|path| !path.exists());
        gone == [true; 2] && !groups.iter().any(|group| group.exists())
    });
    agent.kill();
}
