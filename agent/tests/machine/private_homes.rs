//! Working directories below home directories that only their owners can access.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, TEST_YARD_EXECUTABLE, TestNode, assignment_id, desired_entry,
    details_from_yaml,
};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::AttemptNumber;
use yard_core::agent::{Chain, DesiredPhase};

/// The test runs as root, and the job as `nobody`. With `root_squash`, root cannot access a private
/// home directory on an NFS export. The test simulates that by dropping the Linux capabilities that
/// bypass file permissions.
#[yard_test::needs("root")]
#[tokio::test]
async fn an_unprivileged_job_runs_in_its_private_home_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let temp_dir = tempfile::tempdir().unwrap();
    fs::set_permissions(temp_dir.path(), Permissions::from_mode(0o755)).unwrap();
    let home = temp_dir.path().join("ann");
    fs::create_dir_all(home.join("work")).unwrap();
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    for path in [home.join("work"), home.clone()] {
        chown(&path, Some(nobody.uid.as_raw()), Some(nobody.gid.as_raw())).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o700)).unwrap();
    }
    // The shim runs through this wrapper, which drops the capabilities that bypass permissions.
    let restricted_program = temp_dir.path().join("yard");
    let drop_capabilities = "setpriv --bounding-set=-dac_override,-dac_read_search";
    fs::write(
        &restricted_program,
        format!("#!/bin/sh\nexec {drop_capabilities} {TEST_YARD_EXECUTABLE} \"$@\"\n"),
    )
    .unwrap();
    fs::set_permissions(&restricted_program, Permissions::from_mode(0o755)).unwrap();
    let mut node = TestNode::start_with(DataDirectory::new(), "n1", |options| {
        options.yard_executable = restricted_program
    })
    .await;
    // Task 0 runs repeatedly, to cover log files that the user already owns. The directory `gone`
    // does not exist.
    for (allocation, task, submit_dir_name, expected_cause) in [
        (1, 0, "work", ExitCause::Exited(0)),
        (2, 0, "work", ExitCause::Exited(0)),
        (3, 0, "gone", ExitCause::PrepareFailed(PrepareStep::Workdir)),
        (4, 1, "gone", ExitCause::PrepareFailed(PrepareStep::Workdir)),
    ] {
        let chain = Chain::of_one_task(task, AttemptNumber(1));
        let mut details = details_from_yaml("command: pwd");
        details.login = Some("nobody".into());
        details.submit_dir = Some(home.join(submit_dir_name).display().to_string());
        node.send_desired_set(
            vec![desired_entry(allocation, chain, DesiredPhase::Run)],
            vec![(assignment_id(allocation), details)],
        )
        .await;
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        assert_eq!(
            node.report_log.exit_causes(assignment_id(allocation)),
            [expected_cause],
            "{submit_dir_name}"
        );
    }
    let expected_pwd = format!("{}\n", home.join("work").display());
    assert_eq!(
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout),
        expected_pwd.repeat(2)
    );
    for task in [0, 1] {
        let prepare_log = node.read_log(task, WriterId::Prepare, StreamKind::Stderr);
        assert!(
            prepare_log.contains("/ann/gone does not exist on node n1; set workdir"),
            "{prepare_log}"
        );
    }
}
