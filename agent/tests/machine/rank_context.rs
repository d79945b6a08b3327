//! A rank's execution context: its variables, user, limits and files.

use crate::machine::harness::{Node, assignment, desired_entry, id, single_task, variables};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::logs::{Kind, Writer};
use yard_agent_shim::launch::TaskIndexRun;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

#[tokio::test]
async fn a_rank_finds_its_variables_and_nothing_of_the_agent() {
    let mut node = Node::start().await;
    let mut detail = assignment(
        "name: digits\nranks_per_node: 2\ncommand: [env]\nenv: {LR: '0.1', LANG: de}\n\
         time_limit: 100d",
    );
    detail.gpus = ["GPU-a", "GPU-b"]
        .into_iter()
        .zip(0..)
        .map(|(uuid, index)| GrantedGpu { uuid: uuid.into(), index })
        .collect();
    detail.last_cause = Some(ExitCause::NodeLost);
    // Its queue allows less than the job asks for.
    detail.time_limit_ms = Some(60_000);
    let begin_s = wall_s();
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), detail)],
    )
    .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Exited(0)]);
    let env = variables(&node.output(0, Writer::Rank(1), Kind::Out));
    for (name, value) in [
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
    for foreign in ["CARGO", "RUST_BACKTRACE", "CARGO_MANIFEST_DIR"] {
        assert!(!env.contains_key(foreign), "{foreign} leaked into the job");
    }
    let end_s: u64 = env["YARD_END_TIME"].parse().unwrap();
    assert!((begin_s + 60..=wall_s() + 60).contains(&end_s), "{end_s}, and it began at {begin_s}");
    assert!(std::path::Path::new(&env["YARD_LOG_DIR"]).ends_with("logs/812/0.1"));
}

#[tokio::test]
async fn a_virtual_environment_comes_first_on_the_path_or_causes_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let bin = directory.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    std::fs::write(bin.join("train"), "#!/bin/sh\necho $VIRTUAL_ENV\n").unwrap();
    let mode = Permissions::from_mode(0o755);
    std::fs::set_permissions(bin.join("train"), mode).unwrap();
    let mut node = Node::start().await;
    let venv = directory.path().display().to_string();
    let yaml = format!("command: [train]\nenv: {{ VIRTUAL_ENV: {venv} }}");
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), format!("{venv}\n"));
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Err), "");
    // The warning is repeated at the end, since a failure report shows only the last lines.
    let yaml = "command: seq 1000 >&2; exit 3\nenv: { VIRTUAL_ENV: /nowhere/venv }";
    assert_eq!(node.run_to_exit(2, yaml).await, ExitCause::Exited(3));
    let errors = node.output(0, Writer::Rank(0), Kind::Err);
    let remark = "yard: the virtual environment /nowhere/venv was active";
    let first = errors.lines().next().unwrap();
    let last = errors.lines().last().unwrap();
    assert!(first.starts_with(remark) && last.starts_with(remark), "{first}\n{last}");
}

fn wall_s() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

#[tokio::test]
async fn a_task_of_an_array_with_gaps_finds_its_index() {
    let mut node = Node::start().await;
    let command = "['/bin/sh', -c, 'echo $0 $YARD_TASK_INDEX', '${YARD_TASK_INDEX}']";
    let mut detail = assignment(&format!("array: 5,10\ncommand: {command}"));
    let shown = |position, first| TaskIndexRun { tasks: TaskRange::one(position), first };
    detail.display_indexes = vec![shown(0, 5), shown(1, 10)];
    let tasks = TaskRange { first: 0, len: 2 };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    node.send_desired(vec![desired_entry(1, chain, DesiredPhase::Run)], vec![(id(1), detail)])
        .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    for (position, expected) in [(0, "5 5\n"), (1, "10 10\n")] {
        // Log files are named by position, as in all messages between coordinator and agent.
        assert_eq!(node.output(position, Writer::Rank(0), Kind::Out), expected);
    }
}

#[tokio::test]
async fn a_rank_inherits_no_file_and_no_blocked_signal() {
    let mut node = Node::start().await;
    let yaml = "command: ls /proc/self/fd | wc -l; grep -E 'Sig(Blk|Ign)' /proc/self/status; \
                umask; ulimit -c";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let out = node.output(0, Writer::Rank(0), Kind::Out);
    let lines: Vec<&str> = out.split_whitespace().collect();
    // Its own three, and the directory that `ls` reads.
    assert_eq!(lines[0], "4", "{out}");
    assert_eq!(lines[1..5], ["SigBlk:", "0000000000000000", "SigIgn:", "0000000000000000"]);
    assert_eq!(lines[5..], ["0022", "0"]);
}

#[tokio::test]
async fn a_job_runs_as_its_owner_or_not_at_all() {
    if nix::unistd::geteuid().is_root() {
        switches_user().await;
    } else {
        cannot_switch_user().await;
    }
}

async fn switches_user() {
    let mut node = Node::start().await;
    // Let other users traverse the directory.
    let mode = Permissions::from_mode(0o711);
    std::fs::set_permissions(node.root.path(), mode).unwrap();
    let mut detail = assignment(
        "command: id -un; id -u; touch $TMPDIR/x; grep -E '^(Uid|Gid|CapEff)' /proc/self/status; \
         touch $YARD_LOG_DIR/x && echo bad; for i in $(seq 1000); do \
         grep -qs CapEff $YARD_LOG_DIR/*.out && echo read && break; sleep 0.01; done",
    );
    detail.login = Some("nobody".into());
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), detail)],
    )
    .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let out = node.output(0, Writer::Rank(0), Kind::Out);
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let uid = nobody.uid;
    let gid = nobody.gid;
    assert!(out.starts_with(&format!("nobody\n{uid}\n")), "{out}");
    assert!(out.contains(&format!("Uid:\t{uid}\t{uid}\t{uid}\t{uid}\n")), "{out}");
    assert!(out.contains(&format!("Gid:\t{gid}\t{gid}\t{gid}\t{gid}\n")), "{out}");
    assert!(out.contains("CapEff:\t0000000000000000\n") && !out.contains("bad"), "{out}");
    assert!(out.ends_with("read\n"), "its own output is not readable for it: {out}");
    // The log is not group-readable, since other users may be in the job's groups.
    let file = node.root.path().join("logs/812/0.1/0.out").metadata().unwrap();
    let owner_and_mode = (file.uid(), file.permissions().mode() & 0o777);
    assert_eq!(owner_and_mode, (uid.as_raw(), 0o600));
}

async fn cannot_switch_user() {
    let mut node = Node::start().await;
    let mut detail = assignment("command: 'true'");
    detail.login = Some("root".into());
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), detail)],
    )
    .await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Account);
    assert_eq!(node.received.causes(id(1)), [cause]);
}

#[tokio::test]
async fn a_job_file_from_an_older_coordinator_runs() {
    let mut node = Node::start().await;
    let mut detail = assignment("command: [echo, '${YARD_RANK}']");
    let entries = |allocation| vec![desired_entry(allocation, single_task(), DesiredPhase::Run)];
    node.send_desired_uncompiled(entries(1), vec![(id(1), detail.clone())]).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "0\n");
    // A job file with a field from a newer version fails without blaming the job.
    detail.spec = detail.spec.replacen('{', "{\"of_later\": 1,", 1);
    node.send_desired_uncompiled(entries(2), vec![(id(2), detail)]).await;
    node.wait_until(|received| received.is_reaped(id(2))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Code);
    assert_eq!(node.received.causes(id(2)), [cause]);
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(text.contains("upgrade the agent on this node"), "{text}");
}
