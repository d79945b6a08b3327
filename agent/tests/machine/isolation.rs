//! Ranks inherit nothing from the agent's process, and are isolated from other attempts.

use crate::machine::harness::{
    Agent, HOST, LONG_MS, Node, ReportLog, Root, assignment, desired_entry, desired_set,
    eventually, group_name, id, output, single_task,
};
use std::process::Command;
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// Starts an agent with open files, ignored signals, an unusual umask and a raised priority.
const UNUSUAL_AGENT_SETUP: &str = "\
    exec 7</etc/passwd 8</dev/null; trap '' INT HUP USR1; umask 077; \
    ulimit -c 4096; cd /usr; SECRET=x; export SECRET; exec nice -n -5 \"$@\"";

/// Prints every attribute that a process inherits.
const PRINT_INHERITED_STATE: &str = "\
    at=/proc/self/fd; for f in $at/*; do n=${f##*/}; [ -e $at/$n ] && echo fd $n; \
    done; cat /proc/self/status; echo oom $(cat /proc/self/oom_score_adj); \
    echo nice $(nice); echo umask $(umask); echo core $(ulimit -c); \
    echo pwd $(pwd -P); echo secret $SECRET; \
    echo sched $(cut -d' ' -f41 /proc/self/stat)";

#[test]
fn a_rank_inherits_nothing_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let root = Root::open_to_all();
    let group = group_name(root.path());
    let mut command = Command::new("/bin/sh");
    command.args(["-c", UNUSUAL_AGENT_SETUP, "sh", HOST, "agent"]).arg(root.path()).arg(group);
    let mut agent = Agent::run(&mut command);
    let mut detail =
        assignment(&format!("command: \"{}\"", PRINT_INHERITED_STATE.replace('"', "\\\"")));
    detail.login = Some("nobody".into());
    agent.lease(LONG_MS);
    agent.send_desired(
        &desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]),
        &[(id(1), detail)],
    );
    let mut received = ReportLog::default();
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    let out = output(root.path(), 0, Writer::Rank(0), Kind::Out);
    let err = output(root.path(), 0, Writer::Rank(0), Kind::Err);
    assert_eq!(received.causes(id(1)), [ExitCause::Exited(0)], "{out}{err}");
    let value = |name: &str| {
        let line = out.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("no {name} in {out}")).trim().replace('\t', " ")
    };
    let fds: Vec<&str> = out.lines().filter_map(|line| line.strip_prefix("fd ")).collect();
    assert_eq!(fds, ["0", "1", "2"], "{out}");
    let none = "0000000000000000";
    for (name, expected) in [
        ("SigBlk:", none),
        ("SigIgn:", none),
        ("CapInh:", none),
        ("CapPrm:", none),
        ("CapEff:", none),
        ("CapAmb:", none),
        ("NoNewPrivs:", "1"),
        ("oom", "0"),
        ("nice", "0"),
        ("umask", "0022"),
        ("core", "0"),
        ("secret", ""),
        ("sched", "0"),
    ] {
        assert_eq!(value(name), expected, "{name}");
    }
    assert!(value("pwd").starts_with(&root.path().display().to_string()), "{}", value("pwd"));
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let uid = nobody.uid;
    let gid = nobody.gid;
    assert_eq!(value("Uid:"), format!("{uid} {uid} {uid} {uid}"));
    assert_eq!(value("Gid:"), format!("{gid} {gid} {gid} {gid}"));
    assert_eq!(value("Groups:"), gid.to_string());
    assert_eq!(value("CapBnd:"), none);
    agent.kill();
}

/// Jobs must not have access to the agent's keyring.
#[tokio::test]
async fn a_rank_has_a_keyring_of_its_own() {
    let keyctl = nix::libc::SYS_keyctl;
    let script = format!("import ctypes; print(ctypes.CDLL(None).syscall({keyctl}, 0, -3, 0))");
    let ours = Command::new("python3").args(["-c", &script]).output().unwrap();
    let ours = String::from_utf8(ours.stdout).unwrap();
    let mut node = Node::start().await;
    let yaml = format!("command: [python3, -c, '{script}']");
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    let theirs = node.output(0, Writer::Rank(0), Kind::Out);
    assert_ne!(ours.trim(), "-1", "this test needs keyctl: allow it in the seccomp profile");
    assert_ne!(ours, theirs);
}

/// An attempt's temporary files are deleted with it, and invisible to other attempts.
#[tokio::test]
async fn temporary_files_are_the_attempts_own_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    // If the executable were below /tmp, as in some checkouts, the job would keep the node's /tmp.
    let root = Root::open_to_all();
    let program = root.path().join("program");
    std::fs::copy(HOST, &program).unwrap();
    let mut node = Node::with(root, "n1", |options| options.program = program).await;
    let name = format!("yard-private-{}", std::process::id());
    let yaml = format!(
        "command: 'cd /; ls -A /tmp /dev/shm | grep -c {name}; touch /tmp/{name} /dev/shm/{name} \
         /var/tmp/{name} && ls $TMPDIR; echo $TMPDIR; stat -c %a /tmp /dev/shm'"
    );
    for allocation in [1, 2] {
        let mut detail = assignment(&yaml);
        detail.login = Some("nobody".into());
        node.send_desired(
            vec![desired_entry(allocation, single_task(), DesiredPhase::Run)],
            vec![(id(allocation), detail)],
        )
        .await;
        node.wait_until(|received| received.is_reaped(id(allocation))).await;
        let out = node.output(0, Writer::Rank(0), Kind::Out);
        let expected = format!("0\n{name}\n/tmp\n1777\n1777\n");
        assert_eq!(out, expected.repeat(allocation as usize));
        for directory in ["/tmp", "/var/tmp", "/dev/shm"] {
            assert!(!std::path::Path::new(directory).join(&name).exists(), "{directory}");
        }
    }
    node.handle.shutdown().await.unwrap();
}

/// The shim stays outside the job's mount namespace, so the job cannot redirect root's paths.
#[tokio::test]
async fn only_the_job_enters_its_mount_namespace_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let root = Root::open_to_all();
    let program = root.path().join("program");
    std::fs::copy(HOST, &program).unwrap();
    let mut node = Node::with(root, "n1", |options| options.program = program).await;
    // The shim finds the environment that `prepare` creates in the attempt's private /tmp.
    let yaml = "prepare: 'mkdir -p /tmp/venv/bin; ln -s /bin/true /tmp/venv/bin/python'\n\
                env: {VIRTUAL_ENV: /tmp/venv}\n\
                command: 'echo $PATH | cut -d: -f1; echo $$ $PPID; exec sleep 1000'";
    let mut detail = assignment(yaml);
    detail.login = Some("nobody".into());
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), detail)],
    )
    .await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let mut out = String::new();
    eventually("it runs", || {
        out = node.output(0, Writer::Rank(0), Kind::Out);
        out.lines().count() == 2
    });
    let (path, pids) = out.trim_end().split_once('\n').unwrap();
    assert_eq!(path, "/tmp/venv/bin");
    let mount_namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).unwrap();
    let (rank, shim) = pids.split_once(' ').unwrap();
    assert_eq!(mount_namespace(shim), mount_namespace("self"));
    assert_ne!(mount_namespace(rank), mount_namespace("self"));
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    node.handle.shutdown().await.unwrap();
}

/// The first rank creates a new System V shared memory segment, and the second attaches to it.
const SEGMENT: &str = "
import ctypes, os, sys, time
get = ctypes.CDLL(None).shmget
if os.environ['YARD_RANK'] == '0':
    sys.exit(get(KEY, 4096, 0o3600) < 0)
while get(KEY, 0, 0) < 0:
    time.sleep(0.01)
";

/// The ranks of an attempt share an IPC namespace, which is destroyed with the attempt.
#[tokio::test]
async fn shared_memory_is_the_attempts_own_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = Node::start().await;
    // Let other users traverse the directory.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    std::fs::set_permissions(node.root.path(), mode).unwrap();
    let key = std::process::id().to_string();
    let yaml =
        format!("ranks_per_node: 2\ncommand: [python3, -c, {:?}]", SEGMENT.replace("KEY", &key));
    for allocation in [1, 2] {
        let mut detail = assignment(&yaml);
        detail.login = Some("nobody".into());
        let entry = desired_entry(allocation, single_task(), DesiredPhase::Run);
        node.send_desired(vec![entry], vec![(id(allocation), detail)]).await;
        node.wait_until(|received| received.is_reaped(id(allocation))).await;
        assert_eq!(node.received.causes(id(allocation)), [ExitCause::Exited(0)], "{allocation}");
    }
    let segments = std::fs::read_to_string("/proc/sysvipc/shm").unwrap();
    let has_key = |line: &str| line.split_whitespace().next() == Some(key.as_str());
    assert!(!segments.lines().any(has_key), "{segments}");
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn jobs_run_as_root_only_if_the_node_allows_it_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = Node::with(Root::new(), "n1", |options| options.root_logins.clear()).await;
    let cause = node.run_to_exit(1, "command: id").await;
    let step = yard_common::cause::PrepareStep::Account;
    assert_eq!(cause, ExitCause::PrepareFailed(step));
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(text.starts_with("cannot run jobs as root on node n1"), "{text}");
}
