//! Follows the page about teams, and then checks the boundary between its two workspaces.

mod boundary;
mod raw_client;
mod rpcs;

use super::Reader;
use crate::world::yard::Yard;
use crate::world::{Cluster, SMALL, await_true};
use std::fs;
use std::path::Path;

/// A job that writes an output, and keeps running.
const SCRIPT: &str = "echo weights > $YARD_OUTPUT_MODEL/file; sleep 3600";

/// `yard` with a user's credential from the page.
fn as_user(cluster: &Cluster, user: &str, arguments: &[&str]) -> Yard {
    cluster.yard(arguments).env("YARD_CREDENTIAL_FILE", Path::new(&format!("{user}.credential")))
}

fn submit(cluster: &Cluster, user: &str, arguments: &[&str]) -> u64 {
    let ran = as_user(cluster, user, &[&["submit"][..], &SMALL, arguments].concat()).ok();
    ran.out.trim().parse().unwrap_or_else(|_| panic!("no id: {ran}"))
}

#[test]
fn two_teams_are_isolated_and_can_be_administered() {
    let reader = Reader::new(Cluster::start(1));
    reader.follow("docs/operating/teams.md");
    let cluster = &reader.cluster;

    fs::create_dir(cluster.home.work().join("code")).expect("a directory can be created");
    fs::write(cluster.home.work().join("code/speech.py"), "").expect("a file can be written");
    let job = ["--name", "speech-train", "--set", "experiment=speech-study", "--code", "code"];
    let rest = ["--outputs", "model", "--secret", "T=speech-hub", "--", SCRIPT];
    let running = submit(cluster, "ben", &[&job[..], &rest].concat());
    await_true("the job runs", || cluster.job(running)["state"] == "Running");

    boundary::check(cluster, running);
    a_stream_ends_with_its_role(cluster, running);
    only_the_newest_credential_is_valid(cluster);
    the_only_workspace_is_the_default(cluster);
    quotas_are_shown_and_warned_about(cluster);
    removals_name_what_they_affect(cluster, running);
}

/// The guest's role in `vision` would still admit the call.
fn a_stream_ends_with_its_role(cluster: &Cluster, job: u64) {
    let set =
        |role| cluster.yard(&["user", "set", "guest", "--workspace", "speech", "--role", role]);
    set("operator").ok();
    let file = format!("{job}:model/file");
    await_true("the file exists", || cluster.yard(&["files", "cat", &file]).run().code == 0);
    let follow = as_user(cluster, "guest", &["files", "follow", &file]);
    let follow = follow.within(&["bash", "-c", r#"exec "$0" "$@" > followed"#]).spawn();
    let followed = cluster.home.work().join("followed");
    await_true("the stream is open", || fs::read(&followed).is_ok_and(|it| !it.is_empty()));
    set("viewer").ok();
    assert_eq!(follow.end().code, 77);
}

fn only_the_newest_credential_is_valid(cluster: &Cluster) {
    as_user(cluster, "ci-new", &["ls"]).exits(77).says(&["yard user credential"]);
    as_user(cluster, "ci", &["ls"]).ok();
    let revoke = |user| cluster.yard(&["user", "revoke", user, "--credential", "ci.credential"]);
    revoke("ann").exits(64).says(&["not a credential of ann"]);
    revoke("ci").ok();
    as_user(cluster, "ci", &["ls"]).exits(77);
}

fn the_only_workspace_is_the_default(cluster: &Cluster) {
    assert!(as_user(cluster, "ben", &["mount", "ls"]).ok().out.contains("speech-sets"));
    let dry_run = as_user(cluster, "ben", &["submit", "--dry-run", "--", "true"]).ok();
    assert!(dry_run.out.contains("workspace: speech"), "{dry_run}");
    let named = ["submit", "--workspace", "default", "--", "true"];
    as_user(cluster, "ben", &named).exits(64).says(&["one of your workspaces: speech"]);
    cluster.yard(&["user", "set", "guest", "--workspace", "speech", "--role", "user"]).ok();
    cluster.yard(&["user", "set", "guest", "--role", "viewer"]).ok();
    let unnamed = as_user(cluster, "guest", &["submit", "--", "true"]).exits(64);
    unnamed.says(&["one of your workspaces: vision, speech"]);
}

fn quotas_are_shown_and_warned_about(cluster: &Cluster) {
    let listed = cluster.yard(&["workspace", "ls", "-o", "wide"]).ok();
    assert!(listed.out.contains("gpus=0/32"), "{listed}");
    let shown = as_user(cluster, "ben", &["workspace", "show"]).ok();
    assert!(shown.out.contains("quota: GPUs 32\nin use: unfinished jobs 1,"), "{shown}");
    let gang = |nodes| ["submit", "--dry-run", "--gpus", "8", "--nodes", nodes, "--", "true"];
    as_user(cluster, "ben", &gang("5")).ok().says(&["can never start", "32", "needs 40"]);
    assert!(!as_user(cluster, "ben", &gang("4")).ok().err.contains("quota"));
}

fn removals_name_what_they_affect(cluster: &Cluster, running: u64) {
    let later = ["--set", "not_before=+1h", "--secret", "T=speech-hub", "--", "true"];
    let queued = submit(cluster, "ben", &later);
    for (owner, owns) in [("ben", true), ("ann", false)] {
        let listed = cluster.yard(&["ls", "--owner", owner, "-o", "name"]).ok();
        assert_eq!(listed.out.lines().any(|id| id == queued.to_string()), owns, "{listed}");
    }
    let volume = ["mount", "create", "bucket", "s3", "data", "--secret", "speech-hub"];
    cluster.yard(&[&volume[..], &["--workspace", "speech"]].concat()).ok();
    as_user(cluster, "ben", &["secret", "rm", "speech-hub"]).ok().says(&[
        "volume bucket:",
        &format!("waiting job {queued}:"),
        &format!("running job {running}:"),
    ]);

    let invite = ["user", "set", "ann", "--workspace", "speech", "--role", "user"];
    as_user(cluster, "ben", &invite).exits(66).says(&["only cluster-wide"]);
    let widened = cluster.yard(&["user", "set", "ben", "--role", "viewer"]).ok();
    widened.says(&["widens access", "still admin in workspace speech"]);
    cluster.yard(&["user", "set", "ann", "--role", "none"]).exits(66).says(&["workspace vision"]);
    cluster.yard(&["user", "disable", "ben"]).ok().says(&[
        &format!("now held: 1 job ({queued})"),
        &format!("to stop: yard cancel {running}"),
    ]);
    let why = cluster.yard(&["why", &queued.to_string()]).ok();
    assert!(why.out.contains("its owner was disabled"), "{why}");
}
