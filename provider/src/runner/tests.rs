use super::*;
use crate::command::tests::script;
use yard_autoscaler::reconcile::CallId;
use yard_common::id::ClusterId;

async fn boot_log(program: &str, limit_ms: u64) -> Result<Reply, ProviderError> {
    let first_boot = first_boot::Settings::default();
    let limit = Duration::from_millis(limit_ms);
    let action = Action::BootLog(VmRef { name: "a".into(), zone: None });
    let call = Call { id: CallId(1), cluster: ClusterId::from_u128(1), action };
    Caller { driver: script(program), first_boot, limit, delete_errors: DeleteErrors::default() }
        .call(&call)
        .await
}

#[tokio::test]
async fn logs_and_errors_are_cut_and_lose_their_tokens() {
    let token = format!("yard-join-{}", "a".repeat(64));
    let long = "x".repeat(20_000);
    let program = format!(r#"echo '{{"version":1,"result":{{"text":"{long}{token}"}}}}'"#);
    let Ok(Reply::BootLog(log)) = boot_log(&program, 60_000).await else { panic!("no log") };
    assert!(log.len() == BOOT_LOG_BYTES_MAX && log.ends_with("xyard-join-***"));
    let error = format!(r#"{{"kind":"invalid","message":"{token} {long}"}}"#);
    let program = format!(r#"echo '{{"version":1,"error":{error}}}'"#);
    let message = boot_log(&program, 60_000).await.unwrap_err().message;
    assert!(message.len() == PROVIDER_MESSAGE_BYTES_MAX && message.starts_with("yard-join-*** x"));
}

#[tokio::test]
async fn a_timeout_is_transient_and_kills_the_children_of_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let program = format!("sleep 600 & echo $! >{}; wait", file.display());
    // On a busy machine the limit can pass before the shell has started its child.
    let mut limit_ms = 200;
    let pid = loop {
        let error = boot_log(&program, limit_ms).await.unwrap_err();
        assert!(error.kind == ErrorKind::Transient && error.message.contains("timed out"));
        match std::fs::read_to_string(&file).ok().filter(|pid| pid.ends_with('\n')) {
            Some(pid) => break pid,
            None => limit_ms *= 4,
        }
    };
    let stat = format!("/proc/{}/stat", pid.trim());
    let deadline = Duration::from_secs(30);
    let exited = async {
        while std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z")) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(deadline, exited).await.expect("the child is killed");
}
