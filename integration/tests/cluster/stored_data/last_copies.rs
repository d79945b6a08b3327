//! Nodes resend the copies that coordinators have lost, and operators see which data has no intact
//! copy.

use super::fixture::{Fixture, corrupt_text};
use crate::exit_code;
use crate::world::await_true;
use crate::world::yard::{YardCommand, program};

/// The script of a two-task array. Task 1 writes a file to the output `m` that is too large for the
/// store, and then fails.
const LARGE_OUTPUT_SCRIPT: &str =
    "[ $YARD_TASK_INDEX = 0 ] || { truncate -s 300M $YARD_OUTPUT_M/w; exit 1; }";

/// The exit code of `yard cluster snapshot show` for a backup that lacks data.
const INCOMPLETE_BACKUP_EXIT_CODE: i32 = 74;
/// The size of a filler file in the job's code. It does not matter for this test.
const FILLER_FILE_BYTES: usize = 1;

/// Builds `yard cluster snapshot SUBCOMMAND` for a backup file in the test's home.
fn snapshot_command(
    fixture: &Fixture,
    subcommand: &str,
    file_name: &str,
    flags: &[&str],
) -> YardCommand {
    let file = fixture.cluster.home.path(file_name).display().to_string();
    fixture.yard(&[&["cluster", "snapshot", subcommand, &file], flags].concat())
}

/// Corrupts the only coordinator's copy of the output of `small_job` in the test below. That is the
/// first job of [`Fixture::run_job`], so it writes `CODE-OF-1` to its output.
fn damage_output_copy(fixture: &Fixture) {
    let text_in_first_output = "CODE-OF-1";
    corrupt_text(
        &fixture.coordinators[&fixture.coordinator_ids()[0]].bundle_files("outputs"),
        text_in_first_output,
    );
}

#[test]
fn nodes_resend_lost_copies_and_commands_warn_about_last_copies() {
    let mut fixture = Fixture::start_with_settings("evacuated_mib = 2\n");
    // The jobs are named after the sizes of their outputs.
    let small_job = fixture.run_job(FILLER_FILE_BYTES);
    let empty_job = fixture.cluster.submit(&["--set", "outputs=[m]", "--", "true"]);
    let large_job = fixture.cluster.submit(&[
        "--array",
        "0-1",
        "--set",
        "outputs=[m]",
        "--",
        LARGE_OUTPUT_SCRIPT,
    ]);
    assert_eq!(fixture.cluster.wait(empty_job), 0);
    assert_ne!(fixture.cluster.wait(large_job), 0);

    // Saving a backup discovers a damaged copy, and fails. The node then replaces that copy, so
    // that everything is replicated again.
    damage_output_copy(&fixture);
    let damage_message = format!("output copies of job {small_job}: damaged");
    snapshot_command(&fixture, "save", "failed.backup", &[])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&[&damage_message]);
    fixture.await_replicated();

    // The node also replaces the outputs and logs that a restore has lost.
    let save_result =
        snapshot_command(&fixture, "save", "no-copies.backup", &["--no-copies"]).run_ok();
    save_result
        .assert_stderr_has(&[&format!("output copies of job {large_job}: no coordinator has one")]);
    let backup = fixture.cluster.home.path("no-copies.backup").display().to_string();
    let coordinator_id = 1;
    fixture.restore(coordinator_id, &[&backup]);
    await_true("the node has sent its output and log again", || {
        let Some(status) = fixture.status() else { return false };
        let has_items = |kind| status["replication"]["kinds"][kind]["items"].as_u64() > Some(0);
        ["outputs", "logs"].into_iter().all(has_items)
    });

    // The operator is warned before the last copy is lost. `node rm` asks for confirmation only on
    // a terminal, which the program `script` provides.
    let warning = format!("n1 has the only copy of outputs of job {large_job}.");
    await_true("the drain names the large output", || {
        fixture.yard(&["node", "drain", "n1", "--wait"]).run_ok().stderr.contains(&warning)
    });
    let refusal = fixture.yard(&["node", "rm", "n1"]).run_expecting(1);
    refusal.assert_stderr_has(&["cannot move all files of n1", "--force"]);
    let remove_command = format!("'{}' node rm n1 --force", program().display());
    let remove_on_terminal =
        fixture.yard(&[]).with_argv(&["script", "-qec", &remove_command, "/dev/null"]).input("n\n");
    assert!(
        remove_on_terminal.run_expecting(exit_code::REJECTED).stdout.contains("Remove n1? [y/N]")
    );
    fixture
        .yard(&["node", "rm", "n1", "--force"])
        .run_ok()
        .assert_stderr_has(&["the only copy of outputs", "n1: removed"]);
    assert_eq!(
        fixture.yard(&["logs", &small_job.to_string()]).run_ok().stdout,
        "CODE-OF-1. VALUE-1\n"
    );

    // Without the node, damage stays reported until the job is removed.
    damage_output_copy(&fixture);
    for _ in 0..2 {
        snapshot_command(&fixture, "save", "failed.backup", &[])
            .run_expecting(exit_code::REJECTED)
            .assert_stderr_has(&[&damage_message]);
    }
    snapshot_command(&fixture, "save", "incomplete.backup", &["--allow-incomplete"])
        .run_ok()
        .assert_stderr_has(&[&damage_message]);
    snapshot_command(&fixture, "show", "incomplete.backup", &[])
        .run_expecting(INCOMPLETE_BACKUP_EXIT_CODE)
        .assert_stderr_has(&[&damage_message]);
    // The damaged text is also in the full log, which `node rm` has moved.
    let status = fixture.yard(&["cluster", "status"]).run_ok();
    assert!(status.stdout.contains(&format!("lost: 2 outputs (job {small_job})")), "{status}");
    // The backup below succeeds only if this command has removed the job.
    fixture.yard(&["rm", &small_job.to_string(), "--yes"]).run();
    snapshot_command(&fixture, "save", "complete.backup", &[]).run_ok();
}
