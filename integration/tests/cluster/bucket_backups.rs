//! Scheduled backups in the bucket, and the foreign objects around them.
#![allow(clippy::unwrap_used)]

use crate::exit_code;
use crate::restore_scheduled::{
    assert_secret_is_readable, await_backup, create_key, erase_coordinator, restore, schedule,
    status,
};
use crate::world::bucket::{BucketKind, BucketServer};
use crate::world::{COORDINATOR, Cluster, await_true};
use std::collections::BTreeSet;
use std::fs;

const HASH: &str = "0123456789abcdef0123456789abcdef";

fn restart_with(cluster: &Cluster, settings: &str) {
    let file = cluster.dev_path("coordinator.toml");
    fs::write(&file, format!("{settings}{}", fs::read_to_string(&file).unwrap())).unwrap();
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
}

/// Stores an object of `size_bytes` under each of `paths`.
fn put(cluster: &Cluster, server: &BucketServer, paths: &[String], size_bytes: usize) {
    let tree = tempfile::tempdir_in(cluster.home.path("")).unwrap();
    for path in paths.iter().map(|path| tree.path().join(path)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x".repeat(size_bytes)).unwrap();
    }
    // A server that has just started can stall on its first writes.
    server.run_rclone(&[
        "copy",
        "--transfers=1",
        "--retries=5",
        tree.path().to_str().unwrap(),
        "store:sets",
    ]);
}

fn paths(server: &BucketServer) -> BTreeSet<String> {
    let listing = server.run_rclone(&["lsf", "--recursive", "--files-only", "store:sets"]);
    listing.lines().map(String::from).collect()
}

fn cluster_directory(cluster: &Cluster) -> String {
    format!("yard/{}", cluster.json(&["cluster", "status"])["cluster_id"].as_str().unwrap())
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn the_newest_backup_is_restored_from_the_url_of_the_bucket() {
    let cluster = Cluster::start_with_short_lease(1);
    let server = BucketServer::start(BucketKind::S3, &cluster.home.path("bucket"), "127.0.0.1");
    restart_with(&cluster, &server.coordinator_settings());
    cluster.yard(&["secret", "set", "--workspace=default", "hub"]).input("sesame").run_ok();
    let (key, public_key) = create_key(&cluster, "key");
    schedule(&cluster, &public_key, "");
    let first_backup = await_backup(&cluster, "");
    // With this code, the backup is uploaded and downloaded in several parts.
    let numbers: String = (0..2_500_000).map(|number| format!("{number}\n")).collect();
    fs::write(cluster.home.work_dir().join("numbers"), numbers).unwrap();
    let job = cluster.submit(&["--hold", "--code", ".", "--", "grep", "-q", "2499999", "numbers"]);
    schedule(&cluster, &public_key, "every = '2h'");
    let backup = await_backup(&cluster, &first_backup);
    assert!(status(&cluster)["last"]["size_bytes"].as_u64() > Some(16 << 20));

    erase_coordinator(&cluster);
    let config = cluster.dev_path("coordinator.toml").display().to_string();
    let show = |url: &str| {
        let flags = ["--identity-file", &key, "--config", &config, "-o", "json"];
        cluster.yard(&[&["cluster", "snapshot", "show", url], &flags[..]].concat())
    };
    assert_eq!(show(&first_backup).run_ok().json()["jobs"], 0);
    let result = restore(&cluster, "s3://sets/yard", &["--identity-file", &key]).run_ok();
    result.assert_stderr_has(&[&format!("the newest backup is {backup}")]);
    cluster.start_stopped_daemons();
    assert_secret_is_readable(&cluster);
    cluster.yard(&["release", &job.to_string()]).run_ok();
    assert_eq!(cluster.wait(job), 0);
    let backup_after_restore = await_backup(&cluster, &backup);

    let other = format!("yard/{HASH}/snapshots/1/{HASH}-20250101T000000Z.backup.age");
    put(&cluster, &server, std::slice::from_ref(&other), /* size_bytes */ 1);
    let result = show("s3://sets/yard").run_expecting(exit_code::REJECTED);
    result.assert_stderr_has(&["several clusters", &other, &backup_after_restore]);
    show("s3://sets/none").run_expecting(exit_code::REJECTED).assert_stderr_has(&["no backup at"]);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn pins_are_thinned_and_measured_and_foreign_objects_stay() {
    let cluster = Cluster::start(1);
    let server = BucketServer::start(BucketKind::S3, &cluster.home.path("bucket"), "127.0.0.1");
    let root = cluster_directory(&cluster);
    let object = |job: u64| format!("i1-w0-j{job}-{HASH}");
    let chunk = |job: u64| format!("{root}/objects/{}/00000000", object(job));
    let foreign_paths = [
        "beside/logs".to_string(),
        "yard/trash".into(),
        format!("{root}/notes"),
        format!("{root}/backups/nightly.backup"),
        format!("{root}/backups/old/1600000000000-00000000000000ff"),
        format!("{root}/objects/i1-images/00000000"),
        format!("{root}/objects/{}/README", object(0)),
        format!("{root}/snapshots/1/keep.backup.age"),
    ];
    put(&cluster, &server, &foreign_paths, /* size_bytes */ 1);
    // Five backups of one day, each of which refers to another object.
    put(&cluster, &server, &(0..5).map(chunk).collect::<Vec<_>>(), /* size_bytes */ 1 << 20);
    let yesterday_ms = (yard_sdk::now_wall_ms() / 86_400_000 - 1) * 86_400_000;
    let pin_file = cluster.home.path("pin");
    for job in 0..5 {
        fs::write(&pin_file, object(job)).unwrap();
        let pin = format!("store:sets/{root}/backups/{}-{job:016x}", yesterday_ms + job);
        server.run_rclone(&["copyto", pin_file.to_str().unwrap(), &pin]);
    }
    let settings = "bucket.delete_after = '10s'\nbucket.size_mib = 1\n";
    restart_with(&cluster, &(server.coordinator_settings() + settings));

    await_true("the garbage is deleted", || !paths(&server).contains(&chunk(2)));
    await_true("the size is shown", || status(&cluster)["bucket"]["pinned_bytes"] == 2 << 20);
    let paths = paths(&server);
    assert!(foreign_paths.iter().all(|path| paths.contains(path)), "{paths:?}");
    assert_eq!((0..5).filter(|job| paths.contains(&chunk(*job))).collect::<Vec<_>>(), [3, 4]);
    await_true("the excess is reported", || {
        cluster.yard(&["doctor"]).run().stdout.contains("holds 2MiB, above its limit of 1MiB")
    });

    // The cluster is restored elsewhere, and may need any object.
    put(&cluster, &server, &[format!("{root}/incarnations/1800000000")], /* size_bytes */ 1);
    await_true("the collection has stopped", || {
        cluster.yard(&["doctor"]).run().stdout.contains("marks a later restore")
    });
    let has_alarm = || cluster.json(&["cluster", "status"])["alarms"].to_string().contains("Y3008");
    await_true("the alarm is raised", has_alarm);
    cluster.yard(&["doctor"]).run_expecting(1).assert_stdout_has(&["was restored elsewhere"]);
    // It was only a drill.
    server.run_rclone(&["deletefile", &format!("store:sets/{root}/incarnations/1800000000")]);
    await_true("the alarm is cleared", || !has_alarm());
}
