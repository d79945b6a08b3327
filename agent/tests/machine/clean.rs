//! What a rank has of the process that started its agent: nothing.

use crate::machine::world::{
    Agent, HOST, Heard, LONG_MS, Node, Root, assignment, eventually, group_name, id, one, output,
    set, wanted,
};
use std::process::Command;
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// An agent that was started with open files, ignored signals, an odd umask, and ahead of others.
const ODD: &str = "exec 7</etc/passwd 8</dev/null; trap '' INT HUP USR1; umask 077; \
                   ulimit -c 4096; cd /usr; SECRET=x; export SECRET; exec nice -n -5 \"$@\"";

/// Everything that a process inherits, as the rank sees it.
const LOOK: &str = "at=/proc/self/fd; for f in $at/*; do n=${f##*/}; [ -e $at/$n ] && echo fd $n; \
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
    command.args(["-c", ODD, "sh", HOST, "agent"]).arg(root.path()).arg(group);
    let mut agent = Agent::run(&mut command);
    let mut detail = assignment(&format!("command: \"{}\"", LOOK.replace('"', "\\\"")));
    detail.login = Some("nobody".into());
    agent.lease(LONG_MS);
    agent.desire(&set(1, vec![wanted(1, one(), DesiredPhase::Run)]), &[(id(1), detail)]);
    let mut heard = Heard::default();
    agent.until(&mut heard, |heard| heard.is_reaped(id(1)));
    let out = output(root.path(), 0, Writer::Rank(0), Kind::Out);
    let err = output(root.path(), 0, Writer::Rank(0), Kind::Err);
    assert_eq!(heard.causes(id(1)), [ExitCause::Exited(0)], "{out}{err}");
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
    let (uid, gid) = (nobody.uid, nobody.gid);
    assert_eq!(value("Uid:"), format!("{uid} {uid} {uid} {uid}"));
    assert_eq!(value("Gid:"), format!("{gid} {gid} {gid} {gid}"));
    assert_eq!(value("Groups:"), gid.to_string());
    assert_eq!(value("CapBnd:"), none);
    agent.kill();
}

/// What the agent holds in its keyring is not for jobs.
#[tokio::test]
async fn a_rank_has_a_keyring_of_its_own() {
    let keyctl = nix::libc::SYS_keyctl;
    let script = format!("import ctypes; print(ctypes.CDLL(None).syscall({keyctl}, 0, -3, 0))");
    let ours = Command::new("python3").args(["-c", &script]).output().unwrap();
    let ours = String::from_utf8(ours.stdout).unwrap();
    let mut node = Node::start().await;
    let yaml = format!("command: [python3, -c, '{script}']");
    assert_eq!(node.end_of(1, &yaml).await, ExitCause::Exited(0));
    let theirs = node.output(0, Writer::Rank(0), Kind::Out);
    assert_ne!(ours.trim(), "-1", "this test needs keyctl: allow it in the seccomp profile");
    assert_ne!(ours, theirs);
}

/// What an attempt leaves in places for temporary files goes with it, and no other sees it.
#[tokio::test]
async fn temporary_files_are_the_attempts_own_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    // A job needs the program, and keeps the machine's /tmp where a checkout below /tmp has it.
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
        node.desire(
            vec![wanted(allocation, one(), DesiredPhase::Run)],
            vec![(id(allocation), detail)],
        )
        .await;
        node.until(|heard| heard.is_reaped(id(allocation))).await;
        let out = node.output(0, Writer::Rank(0), Kind::Out);
        let expected = format!("0\n{name}\n/tmp\n1777\n1777\n");
        assert_eq!(out, expected.repeat(allocation as usize));
        for place in ["/tmp", "/var/tmp", "/dev/shm"] {
            assert!(!std::path::Path::new(place).join(&name).exists(), "{place}");
        }
    }
    node.handle.shutdown().await.unwrap();
}

/// What a job mounts or puts at a path is not what root opens there.
#[tokio::test]
async fn only_the_jobs_own_processes_are_where_it_mounts_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let root = Root::open_to_all();
    let program = root.path().join("program");
    std::fs::copy(HOST, &program).unwrap();
    let mut node = Node::with(root, "n1", |options| options.program = program).await;
    // What `prepare` makes in /tmp is the attempt's own, and is found there all the same.
    let yaml = "prepare: 'mkdir -p /tmp/venv/bin; ln -s /bin/true /tmp/venv/bin/python'\n\
                env: {VIRTUAL_ENV: /tmp/venv}\n\
                command: 'echo $PATH | cut -d: -f1; echo $$ $PPID; exec sleep 1000'";
    let mut detail = assignment(yaml);
    detail.login = Some("nobody".into());
    node.desire(vec![wanted(1, one(), DesiredPhase::Run)], vec![(id(1), detail)]).await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    let mut out = String::new();
    eventually("it runs", || {
        out = node.output(0, Writer::Rank(0), Kind::Out);
        out.lines().count() == 2
    });
    let (path, pids) = out.trim_end().split_once('\n').unwrap();
    assert_eq!(path, "/tmp/venv/bin");
    let place = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).unwrap();
    let (rank, shim) = pids.split_once(' ').unwrap();
    assert_eq!(place(shim), place("self"));
    assert_ne!(place(rank), place("self"));
    node.desire(Vec::new(), Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    node.handle.shutdown().await.unwrap();
}

/// The first rank makes a segment of System V memory that nobody has, and the second finds it.
const SEGMENT: &str = "
import ctypes, os, sys, time
get = ctypes.CDLL(None).shmget
if os.environ['YARD_RANK'] == '0':
    sys.exit(get(KEY, 4096, 0o3600) < 0)
while get(KEY, 0, 0) < 0:
    time.sleep(0.01)
";

/// The ranks of an attempt share memory, and it goes with them.
#[tokio::test]
async fn shared_memory_is_the_attempts_own_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = Node::start().await;
    // Somebody else must be able to pass.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    std::fs::set_permissions(node.root.path(), mode).unwrap();
    let key = std::process::id().to_string();
    let yaml =
        format!("ranks_per_node: 2\ncommand: [python3, -c, {:?}]", SEGMENT.replace("KEY", &key));
    for allocation in [1, 2] {
        let mut detail = assignment(&yaml);
        detail.login = Some("nobody".into());
        let wants = wanted(allocation, one(), DesiredPhase::Run);
        node.desire(vec![wants], vec![(id(allocation), detail)]).await;
        node.until(|heard| heard.is_reaped(id(allocation))).await;
        assert_eq!(node.heard.causes(id(allocation)), [ExitCause::Exited(0)], "{allocation}");
    }
    let segments = std::fs::read_to_string("/proc/sysvipc/shm").unwrap();
    let has_key = |line: &str| line.split_whitespace().next() == Some(key.as_str());
    assert!(!segments.lines().any(has_key), "{segments}");
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn nobody_is_root_unless_the_node_says_so_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = Node::with(Root::new(), "n1", |options| options.root_logins.clear()).await;
    let cause = node.end_of(1, "command: id").await;
    let step = yard_common::cause::PrepareStep::Account;
    assert_eq!(cause, ExitCause::PrepareFailed(step));
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(text.starts_with("cannot run jobs as root on node n1"), "{text}");
}
