//! Ranks inherit nothing from the agent's process, and are isolated from other attempts.

use crate::machine::harness::{
    AgentProcess, DataDirectory, FIRST_TASK, ONE_HOUR_MS, ReportLog, TEST_YARD_EXECUTABLE,
    TestNode, assignment_id, desired_entry, desired_set, details_from_yaml, eventually, read_log,
    single_task_chain, test_cgroup_name,
};
use std::process::Command;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::id::Generation;
use yard_core::agent::DesiredPhase;

/// A shell script that starts an agent with state that ranks must not inherit: open files, ignored
/// signals, an unusual umask, core limit and working directory, a variable, and a raised priority.
const UNUSUAL_AGENT_SETUP_SCRIPT: &str = "\
    exec 7</etc/passwd 8</dev/null; trap '' INT HUP USR1; umask 077; \
    ulimit -c 4096; cd /usr; SECRET=x; export SECRET; exec nice -n -5 \"$@\"";

/// A shell script that prints the attributes that a process could inherit from the agent. Field 41
/// of `/proc/self/stat` is the scheduling policy.
const PRINT_INHERITED_STATE_SCRIPT: &str = "\
    at=/proc/self/fd; for f in $at/*; do n=${f##*/}; [ -e $at/$n ] && echo fd $n; \
    done; cat /proc/self/status; echo oom $(cat /proc/self/oom_score_adj); \
    echo nice $(nice); echo umask $(umask); echo core $(ulimit -c); \
    echo pwd $(pwd -P); echo secret $SECRET; \
    echo sched $(cut -d' ' -f41 /proc/self/stat)";

#[yard_test::needs("root")]
#[test]
fn a_rank_inherits_no_process_state_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let data_dir = DataDirectory::new_traversable();
    let cgroup_name = test_cgroup_name(data_dir.path());
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", UNUSUAL_AGENT_SETUP_SCRIPT, "sh", TEST_YARD_EXECUTABLE, "agent"])
        .arg(data_dir.path())
        .arg(cgroup_name);
    let mut agent = AgentProcess::spawn(&mut command);
    let mut details = details_from_yaml(&format!(
        "command: \"{}\"",
        PRINT_INHERITED_STATE_SCRIPT.replace('"', "\\\"")
    ));
    details.login = Some("nobody".into());
    agent.grant_lease(ONE_HOUR_MS);
    let allocation = 1;
    let id = assignment_id(allocation);
    agent.send_desired_set(
        &desired_set(
            Generation(1),
            vec![desired_entry(allocation, single_task_chain(), DesiredPhase::Run)],
        ),
        &[(id, details)],
    );
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.is_reaped(id));
    let stdout = read_log(data_dir.path(), FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    let stderr = read_log(data_dir.path(), FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
    assert_eq!(reports.exit_causes(id), [ExitCause::Exited(0)], "{stdout}{stderr}");
    // The rest of the line of stdout that starts with `name`.
    let value_after = |name: &str| {
        let line = stdout.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("no {name} in {stdout}")).trim().replace('\t', " ")
    };
    let fds: Vec<&str> = stdout.lines().filter_map(|line| line.strip_prefix("fd ")).collect();
    assert_eq!(fds, ["0", "1", "2"], "{stdout}");
    let empty_mask = "0000000000000000";
    for (name, expected) in [
        ("SigBlk:", empty_mask),
        ("SigIgn:", empty_mask),
        ("CapInh:", empty_mask),
        ("CapPrm:", empty_mask),
        ("CapEff:", empty_mask),
        ("CapAmb:", empty_mask),
        ("NoNewPrivs:", "1"),
        ("oom", "0"),
        ("nice", "0"),
        ("umask", "0022"),
        ("core", "0"),
        ("secret", ""),
        ("sched", "0"),
    ] {
        assert_eq!(value_after(name), expected, "{name}");
    }
    assert!(
        value_after("pwd").starts_with(&data_dir.path().display().to_string()),
        "{}",
        value_after("pwd")
    );
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let uid = nobody.uid;
    let gid = nobody.gid;
    assert_eq!(value_after("Uid:"), format!("{uid} {uid} {uid} {uid}"));
    assert_eq!(value_after("Gid:"), format!("{gid} {gid} {gid} {gid}"));
    assert_eq!(value_after("Groups:"), gid.to_string());
    assert_eq!(value_after("CapBnd:"), empty_mask);
    agent.kill();
}

/// Jobs must not have access to the agent's keyring.
#[yard_test::needs("python3 and the keyctl system call")]
#[tokio::test]
async fn a_rank_has_its_own_session_keyring() {
    let keyctl_syscall = nix::libc::SYS_keyctl;
    // This prints the id of the session keyring: 0 is `KEYCTL_GET_KEYRING_ID`, and -3 is
    // `KEY_SPEC_SESSION_KEYRING`.
    let script =
        format!("import ctypes; print(ctypes.CDLL(None).syscall({keyctl_syscall}, 0, -3, 0))");
    let script_output = Command::new("python3").args(["-c", &script]).output().unwrap();
    let agent_keyring = String::from_utf8(script_output.stdout).unwrap();
    let mut node = TestNode::start().await;
    let yaml = format!("command: [python3, -c, '{script}']");
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    let rank_keyring = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    assert_ne!(
        agent_keyring.trim(),
        "-1",
        "this test needs keyctl: allow it in the seccomp profile"
    );
    assert_ne!(agent_keyring, rank_keyring);
}

/// Starts a node whose jobs get private temporary directories. That requires both the data
/// directory and the executable to be outside /tmp. The data directory is in /var/lib. The
/// executable may have been built below /tmp, so it is copied into the data directory.
pub(super) async fn start_node_with_private_directories() -> TestNode {
    let data_dir = DataDirectory::new_traversable();
    let program = data_dir.path().join("program");
    std::fs::copy(TEST_YARD_EXECUTABLE, &program).unwrap();
    TestNode::start_with(data_dir, "n1", |options| options.yard_executable = program).await
}

/// An attempt's temporary files are deleted with it, and invisible to other attempts.
#[yard_test::needs("root")]
#[tokio::test]
async fn temporary_files_are_private_to_each_attempt_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = start_node_with_private_directories().await;
    let file_name = format!("yard-private-{}", std::process::id());
    let yaml = format!(
        "command: 'set +e; cd /; ls -d /proc/1; ls -A /tmp /dev/shm | grep -c {file_name}; \
         touch /tmp/{file_name} /dev/shm/{file_name} /var/tmp/{file_name} && ls /tmp; \
         echo $TMPDIR; stat -c %a /tmp /dev/shm'"
    );
    for allocation in [1, 2] {
        let mut details = details_from_yaml(&yaml);
        details.login = Some("nobody".into());
        node.start_assignment(allocation, details).await;
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        let stdout = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
        let expected = format!("0\n{file_name}\n/tmp/.tmp\n1777\n1777\n");
        // Both allocations run the same task, so they append to the same log.
        assert_eq!(stdout, expected.repeat(allocation as usize));
        for directory in ["/tmp", "/var/tmp", "/dev/shm"] {
            assert!(!std::path::Path::new(directory).join(&file_name).exists(), "{directory}");
        }
    }
    node.driver.shutdown().await.unwrap();
}

/// The shim runs as root and stays outside the job's mount namespace, so the job cannot change
/// where the shim's paths lead.
#[yard_test::needs("root")]
#[tokio::test]
async fn only_the_job_enters_its_mount_namespace_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = start_node_with_private_directories().await;
    // `prepare` creates a virtual environment in the attempt's private /tmp. The shim must still
    // find it, and add it to `PATH`.
    let yaml = "prepare: 'mkdir -p /tmp/venv/bin; ln -s /bin/true /tmp/venv/bin/python'\n\
                env: {VIRTUAL_ENV: /tmp/venv}\n\
                command: 'echo $PATH | cut -d: -f1; echo $$ $PPID; exec sleep 1000'";
    let mut details = details_from_yaml(yaml);
    details.login = Some("nobody".into());
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let mut stdout = String::new();
    eventually("the rank has printed both lines", || {
        stdout = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
        stdout.lines().count() == 2
    });
    let (first_path_entry, pids) = stdout.trim_end().split_once('\n').unwrap();
    assert_eq!(first_path_entry, "/tmp/venv/bin");
    let mount_namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).unwrap();
    let (rank_pid, shim_pid) = pids.split_once(' ').unwrap();
    assert_eq!(mount_namespace(shim_pid), mount_namespace("self"));
    assert_ne!(mount_namespace(rank_pid), mount_namespace("self"));
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    node.driver.shutdown().await.unwrap();
}

/// A Python script in which the first rank creates a new System V shared memory segment, and the
/// second rank waits until it finds that segment. The test replaces `KEY` with the segment's key.
/// `0o3600` is `IPC_CREAT | IPC_EXCL | 0o600`.
const SHARED_MEMORY_SCRIPT: &str = "
import ctypes, os, sys, time
get = ctypes.CDLL(None).shmget
if os.environ['YARD_RANK'] == '0':
    sys.exit(get(KEY, 4096, 0o3600) < 0)
while get(KEY, 0, 0) < 0:
    time.sleep(0.01)
";

/// The ranks of an attempt share an IPC namespace, which is destroyed with the attempt.
#[yard_test::needs("root")]
#[tokio::test]
async fn shared_memory_is_private_to_each_attempt_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = TestNode::start().await;
    // Let other users traverse the directory.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    std::fs::set_permissions(node.data_dir.path(), mode).unwrap();
    let segment_key = std::process::id().to_string();
    let yaml = format!(
        "ranks_per_node: 2\ncommand: [python3, -c, {:?}]",
        SHARED_MEMORY_SCRIPT.replace("KEY", &segment_key)
    );
    for allocation in [1, 2] {
        let mut details = details_from_yaml(&yaml);
        details.login = Some("nobody".into());
        node.start_assignment(allocation, details).await;
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        assert_eq!(
            node.report_log.exit_causes(assignment_id(allocation)),
            [ExitCause::Exited(0)],
            "{allocation}"
        );
    }
    let segments = std::fs::read_to_string("/proc/sysvipc/shm").unwrap();
    let has_key = |line: &str| line.split_whitespace().next() == Some(segment_key.as_str());
    assert!(!segments.lines().any(has_key), "{segments}");
    node.driver.shutdown().await.unwrap();
}

#[yard_test::needs("root")]
#[tokio::test]
async fn a_job_needs_permission_for_uid_0_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node =
        TestNode::start_with(DataDirectory::new(), "n1", |options| options.root_logins.clear())
            .await;
    let cause = node.run_to_exit(1, "command: id").await;
    let step = yard_common::cause::PrepareStep::Account;
    assert_eq!(cause, ExitCause::PrepareFailed(step));
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(prepare_log.starts_with("cannot run jobs as root on node n1"), "{prepare_log}");
}
