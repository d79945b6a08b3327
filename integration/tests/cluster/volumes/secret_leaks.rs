//! Secrets do not leak: a volume and a job use a secret whose value the test knows, and the test
//! searches for that value everywhere.

use crate::secrets::{files_containing, hex};
use crate::world::gate::Gate;
use crate::world::process::{Process, processes_mentioning_path};
use crate::world::ssh_server::SshServer;
use crate::world::{Cluster, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::paths::Paths;

/// The directories in which the node may keep secrets in memory. The first is for volumes, and the
/// others are for jobs.
fn in_memory_secret_dirs(cluster: &Cluster) -> [PathBuf; 3] {
    let mounts_dir = Paths::new(cluster.dev_path("n1")).volume_mounts();
    let volume_secrets_dir = mounts_dir.parent().expect("the directory has a parent").to_path_buf();
    let node_dir_name = volume_secrets_dir
        .file_name()
        .expect("the directory has a name")
        .to_string_lossy()
        .into_owned();
    // The node uses /dev/shm if /run is not a tmpfs.
    let job_secrets_dir = |parent| Path::new(parent).join(format!("yard-secrets-{node_dir_name}"));
    [volume_secrets_dir, job_secrets_dir("/run"), job_secrets_dir("/dev/shm")]
}

/// Returns the texts that would reveal a private SSH key: two of its lines, plain and in hex.
fn revealing_texts(key: &str) -> Vec<String> {
    // Take two lines from the private part of the key: the first lines are similar in all keys.
    let key_lines: Vec<String> = key.lines().skip(3).take(2).map(str::to_string).collect();
    assert!(key_lines.len() == 2 && key_lines.iter().all(|line| line.len() > 60));
    let hex_lines = key_lines.iter().map(|line| hex(line.as_bytes()));
    key_lines.iter().cloned().chain(hex_lines).collect()
}

#[test]
fn secret_does_not_leak_to_command_output_or_other_processes_or_disk() {
    let cluster = Cluster::start(1);
    let server = SshServer::start(&cluster);
    let served_dir = cluster.home.path("share");
    fs::create_dir(&served_dir).expect("a directory can be created");
    server.create_volume(&cluster, "share", &served_dir, &[]);
    let key = server.take_key();
    cluster.yard(&["secret", "set", "copy"]).input(&key).run_ok();
    let secret_texts = revealing_texts(&key);
    let reveals_secret = |text: &str| secret_texts.iter().any(|secret| text.contains(secret));

    // The job waits at this gate, so that it keeps running while the test searches for the secret.
    let gate = Gate::new(&cluster, "held");
    let indented_gate_script: String =
        gate.script().lines().map(|line| format!("  {line}\n")).collect();
    let job_yaml = format!(
        "mounts: [{{name: share, path: share}}]\n\
         secrets: {{KEY: copy, TOKEN: {{secret: copy, as: env}}}}\ncommand: |\n  \
         printf %s \"$TOKEN\" | cmp - \"$KEY\" || exit 1\n  \
         cp /dev/null \"$YARD_JOB_MOUNT_ROOT/share/began\"\n{indented_gate_script}"
    );
    fs::write(cluster.home.work_dir().join("held.yaml"), job_yaml).expect("a file can be written");
    let job = cluster.submit(&["held.yaml"]);
    let rank_process = gate.await_process_of_rank(0);
    assert!(served_dir.join("began").exists(), "the job has its secret and its volume");

    let backup = cluster.home.path("backup").display().to_string();
    cluster.yard(&["cluster", "snapshot", "save", &backup]).run_ok();
    let job_id = job.to_string();
    let commands: [&[&str]; 9] = [
        &["show", &job_id],
        &["why", &job_id],
        &["logs", &job_id],
        &["logs", &job_id, "--prepare"],
        &["ls"],
        &["node", "show", "n1"],
        &["mount", "show", "share"],
        &["secret", "ls"],
        &["cluster", "snapshot", "show", &backup],
    ];
    for args in commands {
        for format in [&[][..], &["-o", "json"]] {
            let result = cluster.yard(&[args, format].concat()).run();
            assert!(!reveals_secret(&result.stdout) && !reveals_secret(&result.stderr), "{result}");
        }
    }
    let secret_dirs @ [volume_secrets_dir, ..] = &in_memory_secret_dirs(&cluster);
    // The cluster's processes are recognized by one of these paths.
    let cluster_dirs = [cluster.home.path(""), volume_secrets_dir.clone()];
    let processes = cluster_dirs.iter().flat_map(|directory| processes_mentioning_path(directory));
    // The rank has the secret in its environment, and so does a child that it has just forked.
    let belongs_to_rank =
        |process: &Process| *process == rank_process || process.parent() == Some(rank_process);
    for process in processes.filter(|process| !belongs_to_rank(process)) {
        let environment = fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
        let args_and_environment = process.command_line() + &String::from_utf8_lossy(&environment);
        assert!(!reveals_secret(&args_and_environment), "{}", process.command_line());
    }
    // The files that the mount client and the job read are in memory, and only their owner can read
    // them.
    let files_with_secret: Vec<String> = secret_dirs
        .iter()
        .flat_map(|directory| files_containing(directory, &secret_texts))
        .collect();
    assert!(
        files_with_secret.len() >= 2,
        "the search missed the expected files: {files_with_secret:?}"
    );
    for path in &files_with_secret {
        let mode = fs::metadata(path).expect("it was read").permissions().mode();
        assert_eq!(mode & 0o077, 0, "{path} is accessible to other users");
    }
    assert_eq!(files_containing(&cluster.home.path(""), &secret_texts), Vec::<String>::new());

    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    for directory in secret_dirs {
        await_true(&format!("{} is gone", directory.display()), || !directory.exists());
    }
}
