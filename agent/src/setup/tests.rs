//! Tests of the setup runner, which runs a pool's setup script on a node. The scripts are real.
//! They run without cgroups, so the runner finds leftover processes by the environment variable
//! `YARD_SETUP_RUN`.

use super::*;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use yard_common::limits::SETUP_TIMEOUT_MS_DEFAULT;

/// The timeout of every wait in these tests. It is long, so that only a hang exceeds it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A node whose agent can be stopped and restarted.
struct TestNode {
    directory: TempDir,
    target_tx: watch::Sender<SetupTarget>,
    /// The number of the last requested health check. Each new check retries a failed setup.
    health_check_tx: watch::Sender<u32>,
    options: SetupOptions,
    boot_number: u128,
    agent: Option<TestAgent>,
}

/// A fake agent, which consists only of a running setup runner.
struct TestAgent {
    tokio_task: JoinHandle<Result<(), FatalError>>,
    stop: CancellationToken,
    status_rx: watch::Receiver<SetupStatus>,
}

impl TestNode {
    fn new() -> TestNode {
        TestNode {
            directory: tempfile::tempdir().unwrap(),
            target_tx: watch::Sender::new(SetupTarget::default()),
            health_check_tx: watch::Sender::new(0),
            options: SetupOptions::default(),
            boot_number: 1,
            agent: None,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn node_files(&self) -> NodeFiles {
        NodeFiles::create(&self.path("agent")).unwrap()
    }

    fn context(&self) -> SetupContext {
        SetupContext {
            options: self.options.clone(),
            node_name: "n1".into(),
            paths: Paths::new(self.path("agent")),
            cgroups: CgroupSupport::none(),
            boot: BootId::from_u128(self.boot_number),
        }
    }

    /// Starts an agent that knows only the stored state.
    fn start_agent(&mut self) {
        let node_files = self.node_files();
        let context = self.context();
        let setup_state = SetupState::load(&node_files).unwrap();
        let target = SetupTarget { desired: setup_state.desired.clone(), is_confirmed: false };
        self.target_tx.send_replace(target);
        let status_tx = watch::Sender::new(setup_state.stored_status(context.boot));
        let status_rx = status_tx.subscribe();
        let runner = SetupRunner {
            context,
            node_files,
            state: setup_state,
            target_rx: self.target_tx.subscribe(),
            requested_check_number_rx: self.health_check_tx.subscribe(),
            status_tx,
        };
        let stop = CancellationToken::new();
        let tokio_task = tokio::spawn(runner.run(stop.clone()));
        self.agent = Some(TestAgent { tokio_task, stop, status_rx });
    }

    async fn stop_agent(&mut self) {
        let agent = self.agent.take().unwrap();
        agent.stop.cancel();
        agent.tokio_task.await.unwrap().unwrap();
    }

    /// Sends the desired setup, as the coordinator would. An empty script removes the setup.
    fn set_setup(&self, revision: u32, script: &str) {
        let setup = PoolSetupScript {
            script: script.to_string(),
            variables: vec![("CUSTOM".into(), "value".into())],
            timeout_ms: SETUP_TIMEOUT_MS_DEFAULT,
        };
        let setup = Some(setup).filter(|_| !script.is_empty());
        let previous_id = SetupId { revision: revision - 1, hash: 1 };
        let id = previous_id.next(setup.as_ref());
        let desired = DesiredSetup { incarnation: 1, id, setup, pool: "gpu".into() };
        self.target_tx.send_replace(SetupTarget { desired, is_confirmed: true });
    }

    /// Waits until the reported status matches.
    async fn wait_for_status(
        &mut self,
        predicate: impl FnMut(&SetupStatus) -> bool,
    ) -> SetupStatus {
        let status_rx = &mut self.agent.as_mut().unwrap().status_rx;
        let result = tokio::time::timeout(WAIT_TIMEOUT, status_rx.wait_for(predicate)).await;
        result.expect("the status is reported in time").unwrap().clone()
    }

    /// Waits until a revision reaches a stage, and returns the reported reason.
    async fn wait_for_stage(&mut self, revision: u32, stage: SetupStage) -> String {
        let has_reached_stage = |status: &SetupStatus| {
            status
                .report
                .is_some_and(|report| report.id.revision == revision && report.stage == stage)
        };
        self.wait_for_status(has_reached_stage).await.unavailable_reason.unwrap_or_default()
    }

    fn line_count(&self, name: &str) -> usize {
        fs::read_to_string(self.path(name)).unwrap_or_default().lines().count()
    }

    fn last_run_log(&self) -> String {
        let runs_ago = 0;
        String::from_utf8(output::read(&Paths::new(self.path("agent")), runs_ago).unwrap()).unwrap()
    }
}

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_millis(5)).await;
    }
}

fn has_complete_line(path: &Path) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.ends_with('\n'))
}

fn is_alive(pid: &str) -> bool {
    let pid = pid.trim().parse().unwrap();
    yard_agent_base::process::stat(pid).is_some_and(|stat| !stat.is_zombie)
}

#[tokio::test]
async fn a_setup_runs_once_per_boot_and_revision() {
    let mut node = TestNode::new();
    let echo_command = format!("echo x >> {}", node.path("count").display());
    node.start_agent();
    // The script must not inherit the agent's environment (`CARGO_PKG_NAME`), and its stdin must be
    // empty (`cat`).
    node.set_setup(
        1,
        &format!(
            "{echo_command}; echo $CUSTOM $YARD_NODE_NAME $YARD_POOL ${{CARGO_PKG_NAME-}}; cat"
        ),
    );
    assert_eq!(node.wait_for_stage(1, SetupStage::Done).await, "");
    assert_eq!((node.last_run_log().as_str(), node.line_count("count")), ("value n1 gpu\n", 1));
    node.stop_agent().await;
    // A restarted agent reports the success, and does not run the script again.
    node.start_agent();
    node.wait_for_stage(1, SetupStage::Done).await;
    let stored_setup = SetupState::load(&node.node_files()).unwrap().desired;
    node.target_tx.send_replace(SetupTarget { desired: stored_setup.clone(), is_confirmed: true });
    node.set_setup(2, &format!("{echo_command}; echo two"));
    node.wait_for_stage(2, SetupStage::Done).await;
    assert_eq!((node.last_run_log().as_str(), node.line_count("count")), ("two\n", 2));
    node.stop_agent().await;
    // After a reboot, nothing is reported or run until the coordinator confirms the setup.
    node.boot_number = 2;
    node.start_agent();
    assert_eq!(*node.agent.as_ref().unwrap().status_rx.borrow(), SetupStatus::default());
    node.set_setup(2, &format!("{echo_command}; echo two"));
    node.wait_for_stage(2, SetupStage::Done).await;
    assert_eq!(node.line_count("count"), 3);
    node.set_setup(3, "");
    node.wait_for_status(|status| *status == SetupStatus::default()).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_failure_reports_its_last_line_and_is_retried_on_request() {
    let mut node = TestNode::new();
    let success_file = node.path("succeed");
    let count_file = node.path("count");
    let script = format!(
        "echo x >> {}; [ -e {} ] && exit 0; echo no mirror >&2; exit 3",
        count_file.display(),
        success_file.display()
    );
    node.start_agent();
    node.set_setup(1, &script);
    let reason = node.wait_for_stage(1, SetupStage::Failed).await;
    assert_eq!(reason, "revision 1 failed with exit code 3: no mirror");
    node.health_check_tx.send_replace(1);
    wait_until("the script was retried", || node.line_count("count") == 2).await;
    fs::write(success_file, "").unwrap();
    // The second run may still be active, so keep requesting retries.
    for check_number in 2.. {
        node.health_check_tx.send_replace(check_number);
        let status = node.agent.as_ref().unwrap().status_rx.borrow().clone();
        match status.report.unwrap().stage {
            SetupStage::Done => break,
            stage => assert_eq!(stage, SetupStage::Failed, "a retry keeps reporting the failure"),
        }
        sleep(Duration::from_millis(5)).await;
    }
    node.stop_agent().await;
}

#[tokio::test]
async fn a_replaced_or_timed_out_run_is_killed_with_its_children() {
    let mut node = TestNode::new();
    let pid_file = node.path("pid");
    let script = format!("setsid sleep 1000 & echo $! > {}; wait", pid_file.display());
    node.start_agent();
    node.set_setup(1, &script);
    wait_until("the script runs", || has_complete_line(&pid_file)).await;
    assert_eq!(node.wait_for_stage(1, SetupStage::Running).await, "revision 1 is running");
    let daemon_pid = fs::read_to_string(&pid_file).unwrap();
    assert!(is_alive(&daemon_pid));
    fs::remove_file(&pid_file).unwrap();
    node.set_setup(2, "true");
    node.wait_for_stage(2, SetupStage::Done).await;
    assert!(!is_alive(&daemon_pid), "the old run is killed before the new one starts");
    node.stop_agent().await;

    let setup = PoolSetupScript { script, variables: Vec::new(), timeout_ms: 300 };
    let context = node.context();
    let run = SetupRun { context: &context, number: 9, setup: &setup, pool: "gpu" };
    let outcome = run.execute(std::future::pending()).await;
    let RunOutcome::Failed(failure) = outcome else { panic!("{outcome:?}") };
    assert_eq!(failure.cause, "a timeout after 300ms");
    assert!(!is_alive(&fs::read_to_string(&pid_file).unwrap()));
}

#[tokio::test]
async fn a_success_kills_the_process_group_but_not_a_daemon() {
    let node = TestNode::new();
    let daemon_pid_file = node.path("daemon");
    let child_pid_file = node.path("child");
    // The daemon writes its pid after it has left the process group, and the script waits for that.
    let script = format!(
        "setsid sh -c 'echo $$ > {daemon}; exec sleep 1000' >/dev/null 2>&1 & \
         until [ -s {daemon} ]; do sleep 0.01; done; sleep 1001 & echo $! > {}",
        child_pid_file.display(),
        daemon = daemon_pid_file.display(),
    );
    let setup =
        PoolSetupScript { script, variables: Vec::new(), timeout_ms: SETUP_TIMEOUT_MS_DEFAULT };
    let context = node.context();
    let run = SetupRun { context: &context, number: 1, setup: &setup, pool: "gpu" };
    assert_eq!(run.execute(std::future::pending()).await, RunOutcome::Succeeded);
    let child_pid = fs::read_to_string(child_pid_file).unwrap();
    wait_until("the child has exited", || !is_alive(&child_pid)).await;
    assert!(is_alive(&fs::read_to_string(daemon_pid_file).unwrap()));
    let run_number = 1;
    run::kill_leftovers(&context, run_number).await;
}

#[tokio::test]
async fn a_run_of_a_crashed_agent_is_killed_and_repeated() {
    let mut node = TestNode::new();
    let pid_file = node.path("pid");
    let count_file = node.path("count");
    let script = format!(
        "echo x >> {}; [ -e {pid} ] && exit 0; echo $$ > {pid}; exec sleep 1000",
        count_file.display(),
        pid = pid_file.display()
    );
    node.start_agent();
    node.set_setup(1, &script);
    wait_until("the script runs", || has_complete_line(&pid_file)).await;
    // Simulate an agent crash: the stored state records an active run, and one of its processes
    // survives.
    let setup_state = SetupState::load(&node.node_files()).unwrap();
    assert!(setup_state.is_running && setup_state.last_success.is_none());
    let agent = node.agent.take().unwrap();
    let orphan = std::process::Command::new("sleep")
        .arg("1000")
        .env(
            "YARD_SETUP_RUN",
            format!("{}:{}", node.path("agent").display(), setup_state.last_run_number),
        )
        .spawn();
    let mut orphan = orphan.unwrap();
    agent.tokio_task.abort();
    let _ = agent.tokio_task.await;
    node.start_agent();
    wait_until("the orphan is killed", || !is_alive(&orphan.id().to_string())).await;
    orphan.wait().unwrap();
    assert_eq!(node.line_count("count"), 1, "nothing runs before the setup is confirmed");
    node.set_setup(1, &script);
    node.wait_for_stage(1, SetupStage::Done).await;
    assert_eq!(node.line_count("count"), 2);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_script_may_request_a_limited_number_of_reboots() {
    let mut node = TestNode::new();
    let success_file = node.path("succeed");
    let reboots_file = node.path("reboots");
    let reboot_exit_code = reboot::REQUEST_EXIT_CODE;
    let script = format!("[ -e {} ] || exit {reboot_exit_code}", success_file.display());
    node.start_agent();
    node.set_setup(1, &script);
    let reason = node.wait_for_stage(1, SetupStage::Failed).await;
    assert!(reason.contains("no reboot_command"), "{reason}");
    let record_reboot = format!("echo >> {}", reboots_file.display());
    node.options.reboot_command = vec!["sh".into(), "-c".into(), record_reboot];
    for reboot_count in 0..=SETUP_REBOOTS_MAX {
        node.stop_agent().await;
        node.boot_number += 1;
        node.start_agent();
        node.set_setup(1, &script);
        let expected =
            if reboot_count < SETUP_REBOOTS_MAX { "is rebooting" } else { "more than 3" };
        node.wait_for_status(|status| {
            status.unavailable_reason.as_ref().is_some_and(|reason| reason.contains(expected))
        })
        .await;
    }
    assert_eq!(node.line_count("reboots"), SETUP_REBOOTS_MAX as usize);
    fs::write(success_file, "").unwrap();
    node.health_check_tx.send_replace(1);
    node.wait_for_stage(1, SetupStage::Done).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_script_that_always_reboots_the_node_fails_at_the_reboot_limit() {
    let mut node = TestNode::new();
    // The script never finishes. The loop simulates a reboot during each of its runs.
    let script = format!("echo >> {}; exec sleep 1000", node.path("count").display());
    for run_count in 1..=SETUP_REBOOTS_MAX as usize + 1 {
        node.start_agent();
        node.set_setup(1, &script);
        wait_until("the script runs", || node.line_count("count") == run_count).await;
        node.stop_agent().await;
        node.boot_number += 1;
    }
    node.start_agent();
    node.set_setup(1, &script);
    let reason = node.wait_for_stage(1, SetupStage::Failed).await;
    assert!(reason.contains("more than 3 reboots"), "{reason}");
    node.set_setup(2, "true");
    node.wait_for_stage(2, SetupStage::Done).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_node_may_refuse_setups() {
    let mut node = TestNode::new();
    node.options.is_allowed = false;
    node.start_agent();
    node.set_setup(1, "true");
    let reason = node.wait_for_stage(1, SetupStage::Refused).await;
    assert!(reason.contains("does not allow setups"), "{reason}");
    node.stop_agent().await;
    assert_eq!(SetupState::load(&node.node_files()).unwrap().last_run_number, 0);
}

#[test]
fn stale_updates_are_ignored_and_a_new_incarnation_resets_revisions() {
    let setup = || PoolSetupScript {
        script: "true".into(),
        variables: Vec::new(),
        timeout_ms: SETUP_TIMEOUT_MS_DEFAULT,
    };
    let id = |revision| SetupId { revision, hash: 7 };
    let current =
        DesiredSetup { incarnation: 2, id: id(5), setup: Some(setup()), pool: "a".into() };
    let update = |incarnation, id, setup| {
        current.with_update(Incarnation(incarnation), id, setup, "b".into())
    };
    assert_eq!(update(2, id(4), Some(setup())).unwrap(), None, "from a former leader");
    let same_revision = update(2, id(5), None).unwrap().unwrap();
    assert_eq!((same_revision.setup, same_revision.pool.as_str()), (Some(setup()), "b"));
    assert!(update(2, id(6), None).is_err(), "the script is missing");
    let after_restore = update(3, id(4), Some(setup())).unwrap().unwrap();
    assert_eq!((after_restore.incarnation, after_restore.id), (3, id(4)));
    // A hash of 0 means that the pool has no setup.
    let after_removal = update(2, SetupId { revision: 6, hash: 0 }, None).unwrap().unwrap();
    assert_eq!(after_removal.setup, None);
}
