//! A rank's execution context: its environment variables, user, limits and open files.

use crate::machine::harness::{
    FIRST_TASK, TestNode, assignment_id, desired_entry, details_from_yaml, parse_variables,
    single_task_chain,
};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_shim::launch::ArrayIndexRange;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

#[tokio::test]
async fn a_rank_has_the_job_variables_but_not_the_agent_environment() {
    let mut node = TestNode::start().await;
    let mut details = details_from_yaml(
        "name: digits\nranks_per_node: 2\ncommand: [env]\nenv: {LR: '0.1', LANG: de}\n\
         time_limit: 100d",
    );
    details.gpus = ["GPU-a", "GPU-b"]
        .into_iter()
        .zip(0..)
        .map(|(uuid, index)| GrantedGpu { uuid: uuid.into(), index, local_cpus: None })
        .collect();
    details.last_exit_cause = Some(ExitCause::NodeLost);
    // The job's queue allows a shorter time limit than the job requests.
    details.time_limit_ms = Some(60_000);
    let started_wall_s = now_wall_s();
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
    let env = parse_variables(&node.read_log(FIRST_TASK, WriterId::Rank(1), StreamKind::Stdout));
    for (name, value) in [
        // The job's id and owner, and the node's name, are those that the harness uses.
        ("YARD_JOB_ID", "812"),
        ("YARD_JOB_NAME", "digits"),
        ("YARD_OWNER", "ann"),
        ("YARD_RANK", "1"),
        ("YARD_LOCAL_RANK", "1"),
        ("YARD_WORLD_SIZE", "2"),
        ("YARD_NODE_NAME", "n1"),
        ("YARD_ATTEMPT", "1"),
        ("YARD_LAST_CAUSE", "NodeLost"),
        ("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b"),
        ("AZ_BATCHAI_NUM_GPUS", "2"),
        ("OMP_NUM_THREADS", "1"),
        ("LR", "0.1"),
        ("LANG", "de"),
    ] {
        assert_eq!(env.get(name).map(String::as_str), Some(value), "{name}");
    }
    for agent_variable in ["CARGO", "RUST_BACKTRACE", "CARGO_MANIFEST_DIR"] {
        assert!(!env.contains_key(agent_variable), "{agent_variable} leaked into the job");
    }
    let end_wall_s: u64 = env["YARD_END_TIME"].parse().unwrap();
    assert!(
        (started_wall_s + 60..=now_wall_s() + 60).contains(&end_wall_s),
        "{end_wall_s}, for a start at {started_wall_s}"
    );
    assert!(std::path::Path::new(&env["YARD_LOG_DIR"]).ends_with("logs/812/0.1"));
}

#[tokio::test]
async fn a_virtual_environment_comes_first_on_the_path_or_causes_a_warning() {
    let venv_dir = tempfile::tempdir().unwrap();
    let bin_dir = venv_dir.path().join("bin");
    std::fs::create_dir(&bin_dir).unwrap();
    std::fs::write(bin_dir.join("train"), "#!/bin/sh\necho $VIRTUAL_ENV\n").unwrap();
    let mode = Permissions::from_mode(0o755);
    std::fs::set_permissions(bin_dir.join("train"), mode).unwrap();
    let mut node = TestNode::start().await;
    let venv_path = venv_dir.path().display().to_string();
    let yaml = format!("command: [train]\nenv: {{ VIRTUAL_ENV: {venv_path} }}");
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    assert_eq!(
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout),
        format!("{venv_path}\n")
    );
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr), "");
    // A missing virtual environment causes a warning. It is repeated at the end of stderr, since a
    // failure report shows only the last lines.
    let yaml = "command: seq 1000 >&2; exit 3\nenv: { VIRTUAL_ENV: /nowhere/venv }";
    assert_eq!(node.run_to_exit(2, yaml).await, ExitCause::Exited(3));
    let stderr = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
    let warning = "yard: the virtual environment /nowhere/venv was active";
    let first_line = stderr.lines().next().unwrap();
    let last_line = stderr.lines().last().unwrap();
    assert!(
        first_line.starts_with(warning) && last_line.starts_with(warning),
        "{first_line}\n{last_line}"
    );
}

fn now_wall_s() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

#[tokio::test]
async fn a_task_of_an_array_with_gaps_receives_its_user_visible_index() {
    let mut node = TestNode::start().await;
    let command = "['/bin/sh', -c, 'echo $0 $YARD_TASK_INDEX', '${YARD_TASK_INDEX}']";
    let mut details = details_from_yaml(&format!("array: 5,10\ncommand: {command}"));
    let index_mapping = |position, array_index| ArrayIndexRange {
        positions: TaskRange::one(position),
        first_array_index: array_index,
    };
    details.array_indexes = vec![index_mapping(0, 5), index_mapping(1, 10)];
    let tasks = TaskRange { first: 0, len: 2 };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    node.send_desired_set(
        vec![desired_entry(1, chain, DesiredPhase::Run)],
        vec![(assignment_id(1), details)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    for (position, expected) in [(0, "5 5\n"), (1, "10 10\n")] {
        // Logs, like all messages between coordinator and agent, identify a task by its position in
        // the array (0 and 1), not by its user-visible index.
        assert_eq!(node.read_log(position, WriterId::Rank(0), StreamKind::Stdout), expected);
    }
}

#[tokio::test]
async fn a_rank_inherits_no_file_and_no_blocked_signal() {
    let mut node = TestNode::start().await;
    let yaml = "command: ls /proc/self/fd | wc -l; grep -E 'Sig(Blk|Ign)' /proc/self/status; \
                umask; ulimit -c";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let stdout = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    let words: Vec<&str> = stdout.split_whitespace().collect();
    // The rank has stdin, stdout and stderr, and `ls` also opens the directory that it lists.
    let [fd_count, signal_masks @ .., umask, core_limit] = words.as_slice() else {
        panic!("{stdout}")
    };
    assert_eq!(*fd_count, "4", "{stdout}");
    assert_eq!(signal_masks, ["SigBlk:", "0000000000000000", "SigIgn:", "0000000000000000"]);
    assert_eq!([*umask, *core_limit], ["0022", "0"]);
}

#[tokio::test]
async fn a_job_runs_as_its_owner_or_not_at_all() {
    if nix::unistd::geteuid().is_root() {
        assert_job_runs_as_its_owner().await;
    } else {
        assert_job_of_another_user_fails().await;
    }
}

async fn assert_job_runs_as_its_owner() {
    let mut node = TestNode::start().await;
    // Let other users traverse the directory.
    let mode = Permissions::from_mode(0o711);
    std::fs::set_permissions(node.data_dir.path(), mode).unwrap();
    let mut details = details_from_yaml(
        "command: id -un; id -u; touch $TMPDIR/x; grep -E '^(Uid|Gid|CapEff)' /proc/self/status; \
         touch $YARD_LOG_DIR/x && echo bad; for i in $(seq 1000); do \
         grep -qs CapEff $YARD_LOG_DIR/*.out && echo read && break; sleep 0.01; done",
    );
    details.login = Some("nobody".into());
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let stdout = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let uid = nobody.uid;
    let gid = nobody.gid;
    assert!(stdout.starts_with(&format!("nobody\n{uid}\n")), "{stdout}");
    assert!(stdout.contains(&format!("Uid:\t{uid}\t{uid}\t{uid}\t{uid}\n")), "{stdout}");
    assert!(stdout.contains(&format!("Gid:\t{gid}\t{gid}\t{gid}\t{gid}\n")), "{stdout}");
    assert!(stdout.contains("CapEff:\t0000000000000000\n") && !stdout.contains("bad"), "{stdout}");
    assert!(stdout.ends_with("read\n"), "the job cannot read its own log: {stdout}");
    // The log is not group-readable, since other users may be in the job's groups.
    let log_metadata = node.data_dir.path().join("logs/812/0.1/0.out").metadata().unwrap();
    let owner_and_mode = (log_metadata.uid(), log_metadata.permissions().mode() & 0o777);
    assert_eq!(owner_and_mode, (uid.as_raw(), 0o600));
}

async fn assert_job_of_another_user_fails() {
    let mut node = TestNode::start().await;
    let mut details = details_from_yaml("command: 'true'");
    details.login = Some("root".into());
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Account);
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [cause]);
}

#[tokio::test]
async fn an_assignment_without_a_launch_spec_fails_without_blaming_the_job() {
    let mut node = TestNode::start().await;
    let details = details_from_yaml("command: 'true'");
    let entries = vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)];
    node.send_desired_set_verbatim(entries, vec![(assignment_id(1), details)]).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Code);
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [cause]);
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(prepare_log.contains("cannot compile its spec"), "{prepare_log}");
}
