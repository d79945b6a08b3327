//! Tests each kind of volume that the test machine can mount, against a real server. Two nodes read
//! and write the volume, and nothing may stay mounted afterwards. The tests in `tests/vm/` cover
//! NFS and SMB.

mod buckets;
mod custom;
mod gluster;
mod object_stores;
mod secret_leaks;
mod ssh;
mod ssh_options;
mod write_back;

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::await_true;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use yard_runtime::digest::Sha256;

/// The script for both ranks of a two-node job. It exercises the file operations that every kind of
/// volume must support.
const WORKLOAD_SCRIPT: &str = include_str!("../../shared/volume_work.sh");

/// The files that a rank of [`WORKLOAD_SCRIPT`] writes, as pairs of path and content.
fn files_written_by_rank(rank: u8) -> [(String, String); 2] {
    let rank_path = |suffix: &str| format!("r{rank}.{suffix}");
    // The script writes `one`, appends `two`, and overwrites the second byte with `X`.
    [(rank_path("out"), "oXetwo".into()), (rank_path("d/deep/large"), "x".repeat(3_000_000))]
}

/// Runs [`WORKLOAD_SCRIPT`] on the volume `data`. Also checks the visibility delay and the locking
/// that `yard mount show` promises for that volume.
fn run_workload(cluster: &MultiHostCluster) {
    // Run as an unprivileged account, because root would bypass the volume's permissions.
    let users = cluster.yard(&["user", "ls", "-o", "json"]).run_ok().json();
    let user = users["items"][0]["name"].as_str().expect("the user has a name").to_string();
    cluster.yard(&["user", "set", &user, "--unix", "nobody"]).run_ok();
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("the test owns the path");
    };
    for subdirectory in ["", "n1", "n2"] {
        set_mode(&cluster.home.path(subdirectory), 0o711);
    }
    let script = cluster.home.path("volume_work.sh");
    let rendezvous_dir = cluster.home.path("meet");
    fs::write(&script, WORKLOAD_SCRIPT).expect("a file can be written");
    fs::create_dir_all(&rendezvous_dir).expect("a directory can be created");
    set_mode(&rendezvous_dir, 0o1777);
    let job_yaml = format!(
        "nodes: 2\nresources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\nworkdir: /\n\
         mounts: [{{name: data, path: data}}]\nenv: {{MEET: '{}'}}\n\
         command: bash {} \"$YARD_RANK\"\n",
        rendezvous_dir.display(),
        script.display()
    );
    let result = cluster.yard_run_command(&job_yaml).run_ok();
    // The JSON key `can` holds the volume's guarantees.
    let guarantees =
        cluster.yard(&["mount", "show", "data", "-o", "json"]).run_ok().json()["can"].clone();
    let delay_s = result.stdout.lines().find_map(|line| {
        let (_, seconds) = line.split_once("seen after ")?;
        seconds.parse().ok()
    });
    let delay_s: u64 = delay_s.unwrap_or_else(|| panic!("rank 1 printed no delay: {result}"));
    // The promised delay excludes the transfer, which is slow on a busy machine. The slack allows
    // for that, and is still far below the mount clients' default cache times, which are minutes.
    let slack_s = 40;
    let promised_delay_s =
        guarantees["seen_by_other_nodes_within_s"].as_u64().expect("every kind has this field");
    let delay_max_s = promised_delay_s + slack_s;
    assert!(delay_s <= delay_max_s, "visible after {delay_s} s, not within {delay_max_s} s");
    let lock_scope =
        if guarantees["lock_between_nodes"] == true { "all nodes" } else { "one node" };
    assert!(result.stdout.contains(&format!("locks of {lock_scope}")), "{result}");
}

/// Runs a job whose volume cannot be mounted, checks that it fails in the prepare step `step`, and
/// returns the error text. A failure in the step `Setup` means that the volume is misconfigured.
/// Such a job is not retried on another node, so it needs no `retry: none`.
fn run_job_with_failing_mount(cluster: &MultiHostCluster, volume: &str, step: &str) -> String {
    let retry_field = if step == "Setup" { "" } else { "retry: none\n" };
    let job_yaml = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\ncommand: echo ran\n{retry_field}\
         mounts: [{{name: {volume}, path: data}}]\n"
    );
    let result = cluster.yard_run_command(&job_yaml).run();
    assert!(result.exit_code != 0 && !result.stdout.contains("ran"), "{result}");
    assert!(result.stderr.contains(&format!("PrepareFailed({step})")), "{result}");
    result.stderr
}

/// The directory in which a node mounts its volumes. Its name includes a hash of the agent's data
/// directory, because several agents share this machine's `/run`.
fn mounts_dir(cluster: &MultiHostCluster, node_number: u8) -> String {
    let mut hash = Sha256::default();
    hash.update(cluster.home.path(&format!("n{node_number}/agent")).as_os_str().as_bytes());
    let hash_hex: String = hash.finish()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("/run/yard/{hash_hex}/volumes")
}

/// Waits until the nodes have unmounted all volumes, and none of the `mount_daemons` is running.
/// Also checks that no volume cache remains. An agent unmounts only after the job has finished.
fn await_volume_cleanup(cluster: &MultiHostCluster, node_count: u8, mount_daemons: &[&str]) {
    for node_number in 1..=node_count {
        let mountinfo_path = format!("/proc/{}/mountinfo", cluster.agent(node_number).pid);
        let directory = mounts_dir(cluster, node_number);
        await_true(&format!("n{node_number} has unmounted {directory}"), || {
            !fs::read_to_string(&mountinfo_path).expect("the agent runs").contains(&directory)
        });
        let cache_dir = cluster.home.path(&format!("n{node_number}/agent/volumes"));
        assert_eq!(fs::read_dir(cache_dir).into_iter().flatten().count(), 0, "n{node_number}");
    }
    await_true(&format!("{mount_daemons:?} have exited"), || {
        let processes = crate::world::process::processes_mentioning_path(&cluster.home.path(""));
        let mut commands = processes.iter().map(|process| process.command_line());
        !commands.any(|command| mount_daemons.iter().any(|program| command.starts_with(program)))
    });
}
