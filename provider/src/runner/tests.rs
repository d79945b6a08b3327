//! Tests of driver calls: timeouts, redaction and truncation.

use super::*;
use crate::command::tests::script_driver;
use yard_autoscaler::reconcile::CallId;
use yard_common::id::ClusterId;

/// Makes a `boot_log` call to a driver of the kind `command`, which runs a program for each call.
/// The program is the shell script `script`.
async fn call_boot_log(script: &str, timeout_ms: u64) -> Result<Reply, ProviderError> {
    let first_boot = first_boot::Settings::default();
    let call_timeout = Duration::from_millis(timeout_ms);
    let action = Action::BootLog(VmRef { name: "a".into(), zone: None });
    let call = Call { id: CallId(1), cluster: ClusterId::from_u128(1), action };
    CallExecutor {
        driver: script_driver(script),
        first_boot,
        call_timeout,
        delete_errors: DeleteErrors::default(),
    }
    .call(&call)
    .await
}

#[tokio::test]
async fn logs_and_errors_are_truncated_and_redacted() {
    let token = format!("yard-join-{}", "a".repeat(64));
    let padding = "x".repeat(20_000);
    let script = format!(r#"echo '{{"version":1,"result":{{"text":"{padding}{token}"}}}}'"#);
    let Ok(Reply::BootLog(log)) = call_boot_log(&script, 60_000).await else { panic!("no log") };
    assert!(log.len() == BOOT_LOG_BYTES_MAX && log.ends_with("xyard-join-***"));
    let error = format!(r#"{{"kind":"invalid","message":"{token} {padding}"}}"#);
    let script = format!(r#"echo '{{"version":1,"error":{error}}}'"#);
    let message = call_boot_log(&script, 60_000).await.unwrap_err().message;
    assert!(message.len() == PROVIDER_MESSAGE_BYTES_MAX && message.starts_with("yard-join-*** x"));
}

#[tokio::test]
async fn a_timeout_is_transient_and_kills_the_children_of_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let pid_file = directory.path().join("pid");
    let script = format!("sleep 600 & echo $! >{}; wait", pid_file.display());
    // On a busy host, the timeout can expire before the shell has started its child. So retry with
    // longer timeouts until the child's pid has been written.
    let mut timeout_ms = 200;
    let pid = loop {
        let error = call_boot_log(&script, timeout_ms).await.unwrap_err();
        assert!(
            error.kind == ProviderFailureKind::Transient && error.message.contains("timed out")
        );
        match std::fs::read_to_string(&pid_file).ok().filter(|pid| pid.ends_with('\n')) {
            Some(pid) => break pid,
            None => timeout_ms *= 4,
        }
    };
    let stat_path = format!("/proc/{}/stat", pid.trim());
    let exit_timeout = Duration::from_secs(30);
    let wait_for_exit = async {
        // The state `Z` is a zombie, which has exited.
        while std::fs::read_to_string(&stat_path).is_ok_and(|stat| !stat.contains(") Z")) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(exit_timeout, wait_for_exit).await.expect("the child is killed");
}
