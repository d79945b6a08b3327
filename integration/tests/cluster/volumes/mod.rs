//! Volumes of each kind whose client runs here, against a real server: two machines read and write,
//! and nothing is left mounted. NFS and SMB are in the virtual machine.

mod buckets;
mod canary;
mod custom;
mod gluster;
mod mounted;
mod ssh;
mod stores;
mod write_back;

use crate::multi_host::hosts::Hosts;
use crate::world::await_true;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use yard_runtime::digest::Sha256;

/// Runs on two machines: each rank does with files of its own what the kind promises.
const WORK: &str = include_str!("../../shared/volume_work.sh");

/// What a rank leaves, by name and content.
fn left(rank: u8) -> [(String, String); 2] {
    let name = |end: &str| format!("r{rank}.{end}");
    [(name("out"), "oXetwo".into()), (name("d/deep/large"), "x".repeat(3_000_000))]
}

/// Runs [`WORK`] with a volume that is called `data`. What `yard mount show` says of it is true.
fn work(hosts: &Hosts) {
    // An account that is not root: what it may do is what counts.
    let users = hosts.yard(&["user", "ls", "-o", "json"]).ok().json();
    let user = users["items"][0]["name"].as_str().expect("it has a name").to_string();
    hosts.yard(&["user", "set", &user, "--unix", "nobody"]).ok();
    let set_mode = |at: &Path, mode| {
        fs::set_permissions(at, Permissions::from_mode(mode)).expect("it is ours");
    };
    for part in ["", "n1", "n2"] {
        set_mode(&hosts.home.path(part), 0o711);
    }
    let script = hosts.home.path("volume_work.sh");
    let meet = hosts.home.path("meet");
    fs::write(&script, WORK).expect("a file can be written");
    fs::create_dir_all(&meet).expect("a folder can be made");
    set_mode(&meet, 0o1777);
    let job = format!(
        "nodes: 2\nresources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\nworkdir: /\n\
         mounts: [{{name: data, path: data}}]\nenv: {{MEET: '{}'}}\n\
         command: bash {} \"$YARD_RANK\"\n",
        meet.display(),
        script.display()
    );
    let ran = hosts.run(&job).ok();
    let can = hosts.yard(&["mount", "show", "data", "-o", "json"]).ok().json()["can"].clone();
    let seen = ran.out.lines().find_map(|line| line.split_once("seen after ")?.1.parse().ok());
    let seen: u64 = seen.unwrap_or_else(|| panic!("the second rank says nothing: {ran}"));
    // The promise excludes the transfer, which is slow on a busy machine. The slack is still far
    // below the clients' default cache times, which are minutes.
    let within = can["seen_by_other_nodes_within_s"].as_u64().expect("each kind says it") + 40;
    assert!(seen <= within, "seen after {seen} s, and not {within}");
    let locks = if can["lock_between_nodes"] == true { "all nodes" } else { "one node" };
    assert!(ran.out.contains(&format!("locks of {locks}")), "{ran}");
}

/// What a job says that cannot have its volume. With the step `Setup` the volume is to blame, and
/// no other node is tried.
fn refused(hosts: &Hosts, volume: &str, step: &str) -> String {
    let retry = if step == "Setup" { "" } else { "retry: none\n" };
    let job = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\ncommand: echo ran\n{retry}\
         mounts: [{{name: {volume}, path: data}}]\n"
    );
    let ran = hosts.run(&job).run();
    assert!(ran.code != 0 && !ran.out.contains("ran"), "{ran}");
    assert!(ran.err.contains(&format!("PrepareFailed({step})")), "{ran}");
    ran.err
}

/// Where a machine mounts its volumes. Others of this name are those of whoever else has an agent
/// here.
fn place(hosts: &Hosts, number: u8) -> String {
    let mut hash = Sha256::default();
    hash.update(hosts.home.path(&format!("n{number}/agent")).as_os_str().as_bytes());
    let own: String = hash.finish()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("/run/yard/{own}/volumes")
}

/// Waits until no mount, cache or client is left. An agent unmounts after the job has finished.
fn nothing_is_left(hosts: &Hosts, machines: u8, clients: &[&str]) {
    for number in 1..=machines {
        let table = format!("/proc/{}/mountinfo", hosts.agent(number).pid);
        let place = place(hosts, number);
        await_true(&format!("n{number} has unmounted {place}"), || {
            !fs::read_to_string(&table).expect("the agent runs").contains(&place)
        });
        let caches = hosts.home.path(&format!("n{number}/agent/volumes"));
        assert_eq!(fs::read_dir(caches).into_iter().flatten().count(), 0, "n{number}");
    }
    await_true(&format!("{clients:?} have exited"), || {
        let processes = crate::world::process::started_with(&hosts.home.path(""));
        let mut commands = processes.iter().map(|process| process.words());
        !commands.any(|command| clients.iter().any(|client| command.starts_with(client)))
    });
}
