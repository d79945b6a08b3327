//! Scheduled backups on a node, and restores from them. `bucket_backups` covers the bucket.
#![allow(clippy::unwrap_used)]

use crate::exit_code;
use crate::secrets::files_containing;
use crate::world::yard::YardCommand;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use age::secrecy::ExposeSecret;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const EXIT_INCOMPLETE: i32 = 74;

/// Creates a private key in the file `name`, and returns the file's path and the public key.
pub(crate) fn create_key(cluster: &Cluster, name: &str) -> (String, String) {
    #[expect(deprecated, reason = "backups use X25519 keys")]
    let identity = age::x25519::Identity::generate();
    let path = cluster.home.path(name);
    fs::write(&path, identity.to_string().expose_secret()).unwrap();
    (path.display().to_string(), identity.to_public().to_string())
}

/// Writes the schedule, with the directory `backups` in the cluster's home directory.
pub(crate) fn schedule(cluster: &Cluster, public_key: &str, settings: &str) {
    let directory = cluster.home.path("backups");
    let text = format!("public_key = {public_key:?}\ndirectory = {directory:?}\n{settings}");
    fs::write(cluster.dev_path("schedule.part"), text).unwrap();
    fs::rename(cluster.dev_path("schedule.part"), cluster.dev_path("backup-schedule.toml"))
        .unwrap();
}

pub(crate) fn status(cluster: &Cluster) -> Value {
    cluster.json(&["cluster", "status"])["backups"].clone()
}

/// Waits for a backup other than `previous`, and returns its path or URL.
pub(crate) fn await_backup(cluster: &Cluster, previous: &str) -> String {
    await_some("a backup is made", || {
        let location = status(cluster)["last"]["location"].as_str()?.to_string();
        (location != previous).then_some(location)
    })
}

/// Kills the coordinator, and deletes its data and its sealing keys.
pub(crate) fn erase_coordinator(cluster: &Cluster) {
    cluster.kill(COORDINATOR);
    fs::remove_dir_all(cluster.dev_path(COORDINATOR)).unwrap();
    fs::remove_dir_all(cluster.dev_path("coordinator-keys")).unwrap();
}

pub(crate) fn restore(cluster: &Cluster, source: &str, flags: &[&str]) -> YardCommand {
    let config = cluster.dev_path("coordinator.toml").display().to_string();
    let address = cluster.port.address();
    let args = ["coordinator", "restore", source, "--config", &config, "--address", &address];
    cluster.yard(&[&args[..], &["--yes"], flags].concat())
}

pub(crate) fn assert_secret_is_readable(cluster: &Cluster) {
    let field = "secrets={KEY: {secret: hub, as: env}}";
    let job = cluster.submit(&["--set", field, "--", "bash", "-c", "[ $KEY = sesame ]"]);
    assert_eq!(cluster.wait(job), 0);
}

fn file_names(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn a_node_stores_encrypted_backups_that_the_private_key_alone_restores() {
    let cluster = Cluster::start_with_short_lease(1);
    cluster.yard(&["secret", "set", "--workspace=default", "hub"]).input("sesame").run_ok();
    await_true("the leader has found no schedule", || {
        cluster.yard(&["doctor"]).run().stderr.contains("makes no scheduled backups")
    });
    let cluster_id = cluster.json(&["cluster", "status"])["cluster_id"].clone();
    let old_name =
        |hour| format!("{}-20250101T0{hour}0000Z.backup.age", cluster_id.as_str().unwrap());
    let foreign_names =
        [old_name(0) + ".copy", format!("{:032x}-20250101T000000Z.backup.age", 7), "logs".into()];
    let directory = cluster.home.path("backups");
    fs::create_dir(&directory).unwrap();
    for name in (0..9).map(old_name).chain(foreign_names.clone()) {
        fs::write(directory.join(name), "").unwrap();
    }
    let (key, public_key) = create_key(&cluster, "key");
    schedule(&cluster, &public_key, "");
    await_true("the alarm names its cure", || {
        cluster.yard(&["doctor"]).run().stdout.contains("give any host the role `agent`")
    });
    schedule(&cluster, &public_key, "nodes = ['n1']");
    let backup = await_backup(&cluster, &directory.join(old_name(8)).display().to_string());
    assert_eq!(status(&cluster)["problem"], "");

    let new_name = Path::new(&backup).file_name().unwrap().to_str().unwrap().to_string();
    let kept_names: BTreeSet<String> =
        (4..9).map(old_name).chain(foreign_names).chain([new_name]).collect();
    assert_eq!(file_names(&directory), kept_names);
    assert_eq!(files_containing(&directory, &["PRIVATE KEY".into()]), Vec::<String>::new());
    let doctor = cluster.yard(&["doctor"]).run();
    doctor.assert_stderr_has(&[&format!("old: {backup} on n1"), "cluster file", &public_key]);

    erase_coordinator(&cluster);
    check_failures_leave_nothing(&cluster, &backup, &key);
    restore(&cluster, &backup, &["--identity-file", &key]).run_ok();
    cluster.start_stopped_daemons();
    assert_secret_is_readable(&cluster);
    await_backup(&cluster, &backup);
    let names = file_names(&directory);
    assert!(names.is_superset(&kept_names) && names.len() == kept_names.len() + 1, "{names:?}");
}

fn check_failures_leave_nothing(cluster: &Cluster, backup: &str, key: &str) {
    let names_before = file_names(&cluster.dev_path(""));
    let expect_failure = |source: &str, flags: &[&str], message: &str| {
        let result = restore(cluster, source, flags).run_expecting(exit_code::REJECTED);
        result.assert_stderr_has(&[message]);
        assert_eq!(file_names(&cluster.dev_path("")), names_before);
    };
    expect_failure(backup, &[], "pass --identity-file");
    let (other_key, _) = create_key(cluster, "other-key");
    expect_failure(backup, &["--identity-file", &other_key], "is not the private key");
    let truncated = cluster.home.path("truncated").display().to_string();
    fs::write(&truncated, fs::read(backup).unwrap().split_last().unwrap().1).unwrap();
    expect_failure(&truncated, &["--identity-file", key], "truncated");
    // The key directory cannot be created, which shows only after the data was restored.
    let keys_dir = cluster.dev_path("coordinator-keys");
    std::os::unix::fs::symlink("/nonexistent/keys", &keys_dir).unwrap();
    let result = restore(cluster, backup, &["--identity-file", key]).run();
    result.assert_stderr_has(&["nothing was restored"]);
    fs::remove_file(keys_dir).unwrap();
    assert_eq!(file_names(&cluster.dev_path("")), names_before);
}

#[test]
fn a_failed_or_incomplete_backup_raises_an_alarm_and_the_schedule_continues() {
    let cluster = Cluster::start(1);
    let (key, public_key) = create_key(&cluster, "key");
    schedule(&cluster, &public_key, "nodes = ['gone']");
    let await_problem = |text: &str| {
        await_true(text, || cluster.yard(&["doctor"]).run().stdout.contains(text));
    };
    await_problem("cannot back up: there is no node gone");

    fs::write(cluster.home.work_dir().join("train.py"), "UPLOADED-CODE").unwrap();
    let job = cluster.submit(&["--hold", "--code", ".", "--", "true"]);
    let bundles = cluster.dev_path(COORDINATOR).join("packs");
    for path in files_containing(&bundles, &["UPLOADED-CODE".into()]) {
        let mut bytes = fs::read(&path).unwrap();
        let position = bytes.windows(8).position(|window| window == b"UPLOADED").unwrap();
        bytes[position] ^= 1;
        fs::write(path, bytes).unwrap();
    }
    schedule(&cluster, &public_key, "nodes = ['n1']\nevery = '1s'");
    await_problem(&format!("the last backup lacks code of job {job}"));
    let first_backup = await_backup(&cluster, "");
    let backup = await_backup(&cluster, &first_backup);
    cluster
        .yard(&["cluster", "snapshot", "show", &backup, "--identity-file", &key])
        .run_expecting(EXIT_INCOMPLETE);

    cluster.yard(&["cancel", &job.to_string()]).run_ok();
    cluster.yard(&["rm", &job.to_string(), "--yes"]).run_ok();
    await_true("the alarm has cleared", || status(&cluster)["problem"] == "");
}
