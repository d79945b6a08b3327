//! What a node has mounted while a job runs is as by hand.

use super::ssh::{PORT, Sshd, volume};
use super::{nothing_is_left, place};
use crate::multi_host::hosts::{Hosts, USER};
use crate::world::gate::Gate;
use crate::world::network::Network;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Flags, type and options of what is mounted at a directory.
fn options(table: &str, at: &dyn Fn(&str) -> bool) -> String {
    let line = table.lines().find(|line| line.split(' ').nth(4).is_some_and(at));
    let line = line.unwrap_or_else(|| panic!("nothing is mounted there:\n{table}"));
    let (of_mount, of_system) = line.split_once(" - ").expect("so the kernel writes it");
    let flags = of_mount.split(' ').nth(5).unwrap_or_default();
    format!("{flags} {of_system}")
}

/// The same by `sshfs` in a namespace of its own, which takes it away.
fn by_hand(sshd: &Sshd, source: &str, at: &Path) -> String {
    fs::create_dir(at).expect("a folder can be made");
    let options = format!(
        "port={PORT},IdentityFile={},UserKnownHostsFile=/dev/null,StrictHostKeyChecking=no,\
         allow_other,default_permissions,uid=0,gid=0",
        sshd.folder.join("user").display()
    );
    let script =
        "sshfs \"$1\" \"$2\" -o \"$3\" 2>/dev/null && cat /proc/self/mountinfo; umount \"$2\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, "sh", source]).arg(at).arg(options);
    let ran = command.output().expect("unshare is installed");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

#[test]
fn a_mount_is_as_by_hand() {
    let hosts = Hosts::start(1);
    let sshd = Sshd::start(&hosts);
    let share = hosts.home.path("share");
    fs::create_dir(&share).expect("a folder can be made");
    hosts.yard(&["secret", "set", "key"]).input(&sshd.key("user")).ok();
    volume(&hosts, "data", "key", &share, &sshd.host_key());
    let gate = Gate::at(&hosts.home, "held");
    let script: String = gate.script().lines().map(|line| format!("  {line}\n")).collect();
    let job = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\nmounts: [{{name: data, path: data}}]\n\
         command: |\n{script}"
    );
    fs::write(hosts.home.work().join("held.yaml"), job).expect("a file can be written");
    let job = hosts.yard(&["submit", "held.yaml"]).ok().out.trim().to_string();
    gate.starts(0, 1);

    let agent = hosts.agent(1).pid;
    let table = fs::read_to_string(format!("/proc/{agent}/mountinfo")).expect("it runs");
    let place = place(&hosts, 1);
    let ours = options(&table, &|at| at.starts_with(&place) && at.ends_with("/at"));
    let source = format!("root@{}:{}", Network::address(USER), share.display());
    let at = hosts.home.path("hand");
    let theirs = by_hand(&sshd, &source, &at);
    assert_eq!(ours, options(&theirs, &|place| Path::new(place) == at));

    gate.open(0);
    hosts.yard(&["wait", &job]).ok();
    nothing_is_left(&hosts, 1, &["sshfs", "ssh "]);
}
