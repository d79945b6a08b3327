//! Working directories below home directories that only their owners can access.

use crate::machine::harness::{HOST, Node, Root, assignment, desired_entry, id};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::AttemptNumber;
use yard_core::agent::{Chain, DesiredPhase};

/// With `root_squash`, root cannot access a private home directory on a share. The test simulates
/// that by dropping the capabilities that bypass file permissions.
#[tokio::test]
async fn a_job_runs_in_a_home_that_root_cannot_access_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let home = directory.path().join("ann");
    fs::create_dir_all(home.join("work")).unwrap();
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    for path in [home.join("work"), home.clone()] {
        chown(&path, Some(nobody.uid.as_raw()), Some(nobody.gid.as_raw())).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o700)).unwrap();
    }
    let program = directory.path().join("yard");
    let drop_capabilities = "setpriv --bounding-set=-dac_override,-dac_read_search";
    fs::write(&program, format!("#!/bin/sh\nexec {drop_capabilities} {HOST} \"$@\"\n")).unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let mut node = Node::with(Root::new(), "n1", |options| options.program = program).await;
    // Each task runs twice: the second time, the user already owns its log files.
    for (allocation, task, name, cause) in [
        (1, 0, "work", ExitCause::Exited(0)),
        (2, 0, "work", ExitCause::Exited(0)),
        (3, 0, "gone", ExitCause::PrepareFailed(PrepareStep::Workdir)),
        (4, 1, "gone", ExitCause::PrepareFailed(PrepareStep::Workdir)),
    ] {
        let chain = Chain::one(task, AttemptNumber(1));
        let mut detail = assignment("command: pwd");
        detail.login = Some("nobody".into());
        detail.submit_dir = Some(home.join(name).display().to_string());
        node.send_desired(
            vec![desired_entry(allocation, chain, DesiredPhase::Run)],
            vec![(id(allocation), detail)],
        )
        .await;
        node.wait_until(|received| received.is_reaped(id(allocation))).await;
        assert_eq!(node.received.causes(id(allocation)), [cause], "{name}");
    }
    let work = format!("{}\n", home.join("work").display());
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), work.repeat(2));
    for task in [0, 1] {
        let text = node.output(task, Writer::Prepare, Kind::Err);
        assert!(text.contains("/ann/gone does not exist on node n1; set workdir"), "{text}");
    }
}
