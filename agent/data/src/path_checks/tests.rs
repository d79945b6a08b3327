//! Tests of the path checker, with a shell script in place of the check program.

use super::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn path_check(path: &str) -> PathCheck {
    PathCheck { path: path.into(), login: None, must_be_mounted: false, sequence: 0 }
}

/// A checker whose check program is a shell script, and the sender of its requested checks.
fn checker_with_script(
    directory: &Path,
    script: &str,
) -> (PathChecker, watch::Sender<Option<Vec<PathCheck>>>) {
    let program = directory.join("check-program");
    fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let requests_tx = watch::Sender::new(None);
    let results = watch::Sender::new(Vec::new());
    let checker = PathChecker {
        yard_executable: program,
        search_path: "/bin".into(),
        dropped_groups: Vec::new(),
        requested_checks: requests_tx.subscribe(),
        results,
    };
    (checker, requests_tx)
}

/// Waits until the first path is reported absent with `expected_reason`, or present if that is
/// `None`.
async fn wait_for_result(
    results: &mut watch::Receiver<Vec<PathResult>>,
    expected_reason: Option<&str>,
) {
    let is_expected = |results: &Vec<PathResult>| {
        results.first().is_some_and(|result| {
            result.absent_path.as_ref().map(|absent| &*absent.reason) == expected_reason
        })
    };
    let wait_result =
        tokio::time::timeout(Duration::from_secs(30), results.wait_for(is_expected)).await;
    wait_result.expect("the result is published in time").expect("the checker is running");
}

#[tokio::test]
async fn a_path_that_appears_later_is_reported_as_present() {
    let directory = tempfile::tempdir().unwrap();
    // `$5` is the path to check. A check reports an absent path by printing the path, a NUL byte
    // and the reason.
    let script = "[ -e \"$5\" ] || printf '%s\\0is not there' \"$5\"";
    let (checker, requests_tx) = checker_with_script(directory.path(), script);
    let mut results = checker.results.subscribe();
    let stop = CancellationToken::new();
    let checker_task = tokio::spawn(checker.run(stop.clone()));
    let late_directory = directory.path().join("share");
    requests_tx.send_replace(Some(vec![path_check(&late_directory.display().to_string())]));
    wait_for_result(&mut results, Some("is not there")).await;
    fs::create_dir(&late_directory).unwrap();
    wait_for_result(&mut results, None).await;
    stop.cancel();
    checker_task.await.unwrap();
}

#[tokio::test]
async fn a_hanging_check_reports_the_path_as_absent_and_is_not_started_twice() {
    let directory = tempfile::tempdir().unwrap();
    let run_log = directory.path().join("ran");
    let (checker, requests_tx) = checker_with_script(
        directory.path(),
        &format!("echo x >> {}; exec sleep 60", run_log.display()),
    );
    let mut results = checker.results.subscribe();
    let stop = CancellationToken::new();
    let checker_task = tokio::spawn(checker.run(stop.clone()));
    requests_tx.send_replace(Some(vec![path_check("/share")]));
    wait_for_result(&mut results, Some("does not answer")).await;
    assert_eq!(fs::read_to_string(&run_log).unwrap(), "x\n");
    stop.cancel();
    checker_task.await.unwrap();
}
