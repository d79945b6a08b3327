//! Tests of the `command` driver, with shell scripts as the operator's program.

use super::*;
use yard_core::provision::ProviderFailureKind;

/// A driver whose program is a shell script.
pub(crate) fn script_driver(script: &str) -> Arc<dyn Driver> {
    let arguments = vec!["-c".into(), script.into()];
    Arc::new(CommandDriver {
        program: Program { path: "/bin/sh".into(), arguments, directory: "/".into() },
        account: "test".into(),
        polling: reconcile::PollingSettings { visibility_delay_ms: 0, list_interval_ms: 1_000 },
    })
}

/// A driver whose program responds to every call with `result`.
fn driver_with_result(result: &str) -> Arc<dyn Driver> {
    script_driver(&format!(r#"echo '{{"version": 1, "result": {result}}}'"#))
}

fn vm_key() -> VmKey {
    VmKey { cluster: ClusterId::from_u128(7), name: "a".into(), zone: None }
}

#[tokio::test]
async fn invalid_output_is_a_transient_error_and_never_means_a_missing_vm() {
    let print_not_found = r#"echo '{"version": 1, "result": {"state": "not_found"}}'"#;
    for (driver, expected_message) in [
        (script_driver("true"), "stdout is empty"),
        (script_driver("echo no such VM >&2; exit 3"), "exit code 3; stderr: no such VM"),
        (script_driver(&format!("{print_not_found}; exit 1")), "exit code 1"),
        (script_driver(&format!("{print_not_found}; kill -9 $$")), "SIGKILL"),
        (script_driver(&format!("echo starting; {print_not_found}")), "logs to stderr"),
        (script_driver(&format!("{print_not_found}; {print_not_found}")), "trailing characters"),
        (
            script_driver(&print_not_found.replace(r#""version": 1"#, r#""version": 2"#)),
            "its version is 2",
        ),
        (script_driver(r#"echo '{"version": 1}'"#), "either `result` or `error`"),
        (script_driver(r#"echo '{"version":1,"error":{"kind":"gone","message":""}}'"#), "`gone`"),
        (script_driver("exec cat /dev/zero"), "larger than 4 MiB"),
        (driver_with_result("{}"), "missing field `state`"),
        (driver_with_result(r#"{"state": "gone"}"#), "`not_found`"),
        (driver_with_result(r#"{"state": "stopped", "reclaim": true}"#), "unknown field `reclaim`"),
    ] {
        let error = driver.get_state(&vm_key()).await.unwrap_err();
        assert_eq!(error.kind, ProviderFailureKind::Transient, "{}", error.message);
        assert!(error.message.contains(expected_message), "{expected_message}: {}", error.message);
    }
    assert_eq!(script_driver(print_not_found).get_state(&vm_key()).await, Ok(VmState::NotFound));
}

#[tokio::test]
async fn driver_returns_the_results_and_errors_of_the_program() {
    let stopped_driver = driver_with_result(r#"{"state": "stopped", "reclaimed": true}"#);
    assert_eq!(
        stopped_driver.get_state(&vm_key()).await,
        Ok(VmState::Stopped { was_reclaimed: true })
    );
    let listing_driver =
        driver_with_result(r#"{"vms": [{"name": "a", "zone": "z", "state": "running"}]}"#);
    let vm = ListedVm { name: "a".into(), zone: Some("z".into()), state: VmState::Running };
    assert_eq!(listing_driver.list(vm_key().cluster).await, Ok(vec![vm]));
    let over_quota_driver =
        script_driver(r#"echo '{"version":1,"error":{"kind":"quota","message":"m"}}'; exit 1"#);
    let error = ProviderError { kind: ProviderFailureKind::Quota, message: "m".into() };
    assert_eq!(over_quota_driver.delete(&vm_key()).await, Err(error));
    let resources = driver_with_result(r#"{"cpus": 2, "memory_mib": 1}"#)
        .describe_shape("shape")
        .await
        .unwrap();
    assert_eq!((resources.amounts.cpu_milli, resources.amounts.memory_bytes), (2_000, 1 << 20));
    let error = driver_with_result(r#"{"cpus": 0, "memory_mib": 1}"#)
        .describe_shape("shape")
        .await
        .unwrap_err();
    assert!(error.message.contains("`cpus` is 0"), "{}", error.message);
}

#[tokio::test]
async fn a_child_that_keeps_the_pipes_open_does_not_block_the_call() {
    let directory = tempfile::tempdir().unwrap();
    let background_child =
        format!("while [ -d {} ]; do sleep 0.1; done &", directory.path().display());
    let driver =
        script_driver(&format!(r#"{background_child} echo '{{"version": 1, "result": {{}}}}'"#));
    let hang_timeout = std::time::Duration::from_secs(30);
    assert_eq!(tokio::time::timeout(hang_timeout, driver.reboot(&vm_key())).await.unwrap(), Ok(()));
}

#[test]
fn a_script_that_the_kernel_cannot_start_is_explained() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let diagnose = |text: &str| {
        std::fs::write(file.path(), text).unwrap();
        program::diagnose_script(file.path())
    };
    for (text, expected) in [
        ("#!/bin/sh\r\ntrue\r\n", "CRLF"),
        ("#!/usr/bin/env python3\r\n", "CRLF"),
        ("\u{feff}#!/bin/sh\n", "byte order mark"),
        ("#! /no/such/python -u\n", "interpreter /no/such/python does not exist"),
    ] {
        assert!(diagnose(text).is_some_and(|problem| problem.contains(expected)), "{text:?}");
    }
    assert_eq!(diagnose("#!/bin/sh\necho '\r'\r\n"), None);
    assert_eq!(diagnose("\x7fELF"), None);
}
