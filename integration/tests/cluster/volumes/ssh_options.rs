//! A node mounts an SSH volume with the same options as a manual `sshfs` mount.

use super::ssh::{SSH_PORT, Sshd, create_ssh_volume};
use super::{await_volume_cleanup, mounts_dir};
use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::gate::Gate;
use crate::world::network::Network;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The flags, file system type, source and options of the first mount in `mountinfo` whose mount
/// point satisfies `is_wanted_mount_point`.
fn describe_mount(mountinfo: &str, is_wanted_mount_point: &dyn Fn(&str) -> bool) -> String {
    const MOUNT_POINT_FIELD: usize = 4;
    const FLAGS_FIELD: usize = 5;
    let line = mountinfo
        .lines()
        .find(|line| line.split(' ').nth(MOUNT_POINT_FIELD).is_some_and(is_wanted_mount_point));
    let line = line.unwrap_or_else(|| panic!("nothing is mounted there:\n{mountinfo}"));
    let (mount_fields, filesystem_fields) =
        line.split_once(" - ").expect("each line has the separator");
    let flags = mount_fields.split(' ').nth(FLAGS_FIELD).unwrap_or_default();
    format!("{flags} {filesystem_fields}")
}

/// Mounts `source` with `sshfs` in a temporary mount namespace, and returns that namespace's
/// `mountinfo`.
fn mountinfo_of_manual_mount(sshd: &Sshd, source: &str, mount_point: &Path) -> String {
    fs::create_dir(mount_point).expect("a directory can be created");
    let private_key_path = sshd.directory.join("user");
    let options = format!(
        "port={SSH_PORT},IdentityFile={},UserKnownHostsFile=/dev/null,StrictHostKeyChecking=no,\
         allow_other,default_permissions,uid=0,gid=0",
        private_key_path.display()
    );
    let script =
        "sshfs \"$1\" \"$2\" -o \"$3\" 2>/dev/null && cat /proc/self/mountinfo; umount \"$2\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, "sh", source]).arg(mount_point).arg(options);
    let output = command.output().expect("unshare is installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn node_mount_has_the_same_options_as_a_manual_mount() {
    let hosts = MultiHostCluster::start(1);
    let sshd = Sshd::start(&hosts);
    let served_dir = hosts.home.path("share");
    fs::create_dir(&served_dir).expect("a directory can be created");
    hosts
        .yard(&["secret", "set", "--workspace=default", "key"])
        .input(&sshd.read_key("user"))
        .run_ok();
    create_ssh_volume(&hosts, "data", "key", &served_dir, &sshd.host_key());
    // The gate keeps the job running, and so the volume mounted, until the test opens it.
    let gate = Gate::in_home(&hosts.home, "gate");
    let script: String = gate.script().lines().map(|line| format!("  {line}\n")).collect();
    let job_yaml = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\nmounts: [{{name: data, path: data}}]\n\
         command: |\n{script}"
    );
    fs::write(hosts.home.work_dir().join("gated.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "gated.yaml"]).run_ok().stdout.trim().to_string();
    let rank = 0;
    let start_count = 1;
    gate.await_rank_starts(rank, start_count);

    let agent_pid = hosts.agent(1).pid;
    let agent_mountinfo =
        fs::read_to_string(format!("/proc/{agent_pid}/mountinfo")).expect("the agent runs");
    let node_mounts_dir = mounts_dir(&hosts, 1);
    let node_mount = describe_mount(&agent_mountinfo, &|path| {
        // The agent mounts each volume on the subdirectory `at` of the volume's directory.
        path.starts_with(&node_mounts_dir) && path.ends_with("/at")
    });
    let source = format!("root@{}:{}", Network::address(USER_MACHINE), served_dir.display());
    let mount_point = hosts.home.path("manual-mount");
    let manual_mountinfo = mountinfo_of_manual_mount(&sshd, &source, &mount_point);
    assert_eq!(
        node_mount,
        describe_mount(&manual_mountinfo, &|path| Path::new(path) == mount_point)
    );

    let exit_code = 0;
    gate.open_with_exit_code(exit_code);
    hosts.yard(&["wait", &job]).run_ok();
    await_volume_cleanup(&hosts, 1, &["sshfs", "ssh "]);
}
