//! Runs the examples of the guide to teams, and then checks the isolation of its two workspaces.
//!
//! In the guide, `ann` administers the workspace `vision`, `ben` administers `speech`, and `ci` is
//! a service account. The isolation check adds `guest`, an admin of `vision` who can view `speech`.

mod isolation;
mod raw_client;
mod rpcs;

use super::SimulatedUser;
use crate::exit_code;
use crate::world::yard::YardCommand;
use crate::world::{Cluster, SMALL_JOB, await_true};
use std::fs;
use std::path::Path;

/// The script of a job that writes an output, and keeps running.
const WRITE_OUTPUT_AND_SLEEP: &str = "echo weights > $YARD_OUTPUT_MODEL/file; sleep 3600";

/// Builds a `yard` command that uses the file `{credential_name}.credential`, which an earlier step
/// created. A credential is usually named after its user.
fn yard_as_user(cluster: &Cluster, credential_name: &str, arguments: &[&str]) -> YardCommand {
    cluster
        .yard(arguments)
        .env("YARD_CREDENTIAL_FILE", Path::new(&format!("{credential_name}.credential")))
}

fn submit_as(cluster: &Cluster, user: &str, arguments: &[&str]) -> u64 {
    let result =
        yard_as_user(cluster, user, &[&["submit"][..], &SMALL_JOB, arguments].concat()).run_ok();
    result.stdout.trim().parse().unwrap_or_else(|_| panic!("no id: {result}"))
}

#[test]
fn two_teams_are_isolated_and_can_be_administered() {
    let manual_reader = SimulatedUser::new(Cluster::start(1));
    manual_reader.run_page_examples("docs/operating/teams.md");
    let cluster = &manual_reader.cluster;

    fs::create_dir(cluster.home.work_dir().join("code")).expect("a directory can be created");
    fs::write(cluster.home.work_dir().join("code/speech.py"), "").expect("a file can be written");
    let job_flags =
        ["--name", "speech-train", "--set", "experiment=speech-study", "--code", "code"];
    let remaining_args =
        ["--outputs", "model", "--secret", "T=speech-hub", "--", WRITE_OUTPUT_AND_SLEEP];
    let running_job = submit_as(cluster, "ben", &[&job_flags[..], &remaining_args].concat());
    await_true("the job runs", || cluster.job(running_job)["state"] == "Running");

    isolation::check_isolation(cluster, running_job);
    check_stream_ends_when_role_is_revoked(cluster, running_job);
    check_only_newest_credential_is_valid(cluster);
    check_sole_workspace_is_the_default(cluster);
    check_quota_display_and_warnings(cluster);
    check_removals_list_affected_objects(cluster, running_job);
}

/// `guest` follows a file of a job in `speech`, and then loses the role that permits this. The
/// stream must end, although `guest` may still follow files in `vision`.
fn check_stream_ends_when_role_is_revoked(cluster: &Cluster, job: u64) {
    let set_guest_role =
        |role| cluster.yard(&["user", "set", "guest", "--workspace", "speech", "--role", role]);
    set_guest_role("operator").run_ok();
    let file = format!("{job}:model/file");
    await_true("the file exists", || cluster.yard(&["files", "cat", &file]).run().exit_code == 0);
    let follow_command = yard_as_user(cluster, "guest", &["files", "follow", &file]);
    let follow_process =
        follow_command.wrapped_in(&["bash", "-c", r#"exec "$0" "$@" > followed"#]).spawn();
    let followed_file = cluster.home.work_dir().join("followed");
    await_true("the stream is open", || {
        fs::read(&followed_file).is_ok_and(|bytes| !bytes.is_empty())
    });
    set_guest_role("viewer").run_ok();
    assert_eq!(follow_process.wait().exit_code, exit_code::DENIED);
}

/// The guide created `ci-new.credential` for the user `ci`. It then rotated that user's
/// credentials, which revoked `ci-new.credential` and wrote a newer `ci.credential`.
fn check_only_newest_credential_is_valid(cluster: &Cluster) {
    let revoked_credential = "ci-new";
    let newest_credential = "ci";
    yard_as_user(cluster, revoked_credential, &["ls"])
        .run_expecting(exit_code::DENIED)
        .assert_stderr_has(&["yard user credential"]);
    yard_as_user(cluster, newest_credential, &["ls"]).run_ok();
    let revoke = |user| cluster.yard(&["user", "revoke", user, "--credential", "ci.credential"]);
    revoke("ann").run_expecting(exit_code::USAGE).assert_stderr_has(&["not a credential of ann"]);
    revoke("ci").run_ok();
    yard_as_user(cluster, newest_credential, &["ls"]).run_expecting(exit_code::DENIED);
}

fn check_sole_workspace_is_the_default(cluster: &Cluster) {
    assert!(yard_as_user(cluster, "ben", &["mount", "ls"]).run_ok().stdout.contains("speech-sets"));
    let dry_run = yard_as_user(cluster, "ben", &["submit", "--dry-run", "--", "true"]).run_ok();
    assert!(dry_run.stdout.contains("workspace: speech"), "{dry_run}");
    let submit_to_default = ["submit", "--workspace", "default", "--", "true"];
    yard_as_user(cluster, "ben", &submit_to_default)
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["one of your workspaces: speech"]);
    cluster.yard(&["user", "set", "guest", "--workspace", "speech", "--role", "user"]).run_ok();
    cluster.yard(&["user", "set", "guest", "--role", "viewer"]).run_ok();
    let ambiguous_submit =
        yard_as_user(cluster, "guest", &["submit", "--", "true"]).run_expecting(exit_code::USAGE);
    ambiguous_submit.assert_stderr_has(&["one of your workspaces: vision, speech"]);
}

fn check_quota_display_and_warnings(cluster: &Cluster) {
    let workspace_list = cluster.yard(&["workspace", "ls", "-o", "wide"]).run_ok();
    assert!(workspace_list.stdout.contains("gpus=0/32"), "{workspace_list}");
    let workspace_details = yard_as_user(cluster, "ben", &["workspace", "show"]).run_ok();
    assert!(
        workspace_details.stdout.contains("quota: GPUs 32\nin use: unfinished jobs 1,"),
        "{workspace_details}"
    );
    let dry_run_gang_args =
        |node_count| ["submit", "--dry-run", "--gpus", "8", "--nodes", node_count, "--", "true"];
    yard_as_user(cluster, "ben", &dry_run_gang_args("5")).run_ok().assert_stderr_has(&[
        "can never start",
        "32",
        "needs 40",
    ]);
    assert!(
        !yard_as_user(cluster, "ben", &dry_run_gang_args("4")).run_ok().stderr.contains("quota")
    );
}

/// Removing a secret or disabling a user lists the jobs and volumes that are affected. Also checks
/// `ls --owner`, and the errors and warnings of role changes.
fn check_removals_list_affected_objects(cluster: &Cluster, running_job: u64) {
    let delayed_job_args = ["--set", "not_before=+1h", "--secret", "T=speech-hub", "--", "true"];
    let queued_job = submit_as(cluster, "ben", &delayed_job_args);
    for (owner, is_owner) in [("ben", true), ("ann", false)] {
        let job_list = cluster.yard(&["ls", "--owner", owner, "-o", "name"]).run_ok();
        assert_eq!(
            job_list.stdout.lines().any(|id| id == queued_job.to_string()),
            is_owner,
            "{job_list}"
        );
    }
    let create_volume_args = ["mount", "create", "bucket", "s3", "data", "--secret", "speech-hub"];
    cluster.yard(&[&create_volume_args[..], &["--workspace", "speech"]].concat()).run_ok();
    yard_as_user(cluster, "ben", &["secret", "rm", "speech-hub"]).run_ok().assert_stderr_has(&[
        "volume bucket:",
        &format!("waiting job {queued_job}:"),
        &format!("running job {running_job}:"),
    ]);

    let grant_role_args = ["user", "set", "ann", "--workspace", "speech", "--role", "user"];
    yard_as_user(cluster, "ben", &grant_role_args)
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["only cluster-wide"]);
    let widening_result = cluster.yard(&["user", "set", "ben", "--role", "viewer"]).run_ok();
    widening_result.assert_stderr_has(&["widens access", "still admin in workspace speech"]);
    cluster
        .yard(&["user", "set", "ann", "--role", "none"])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["workspace vision"]);
    cluster.yard(&["user", "disable", "ben"]).run_ok().assert_stderr_has(&[
        &format!("now held: 1 job ({queued_job})"),
        &format!("to stop: yard cancel {running_job}"),
    ]);
    let why = cluster.yard(&["why", &queued_job.to_string()]).run_ok();
    assert!(why.stdout.contains("its owner was disabled"), "{why}");
}
