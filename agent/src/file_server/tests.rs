//! Tests the `Supervisor` with a real NFS server. The suffix `_as_root` marks tests that must run
//! as root.

use super::*;
use std::net::TcpListener;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The timeout of each wait. It is generous, so that only a hang exceeds it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Stands for "no problem" in a list of expected problems: the export is served.
const SERVED: &str = "";

/// A node whose agent can be stopped and restarted.
struct TestNode {
    temp_dir: TempDir,
    port: u16,
    /// Reserves `port` for this test.
    _reserved_socket: TcpSocket,
    agent: Option<TestAgent>,
}

/// A running `Supervisor`, which is the only part of an agent that these tests need.
struct TestAgent {
    desired_tx: watch::Sender<Option<DesiredExports>>,
    status_rx: watch::Receiver<Vec<v1::ServedDirectory>>,
    stop: CancellationToken,
    supervisor_task: JoinHandle<()>,
}

impl TestNode {
    fn new() -> TestNode {
        // If this fails, the error names the packages to install.
        assert_eq!(find_program().err(), None, "this test needs an installed NFS server");
        // The socket stays bound without listening, so the kernel assigns the port to no other
        // test.
        let reserved_socket = TcpSocket::new_v4().unwrap();
        reserved_socket.set_reuseaddr(true).unwrap();
        reserved_socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
        let port = reserved_socket.local_addr().unwrap().port();
        TestNode {
            temp_dir: tempfile::tempdir().unwrap(),
            port,
            _reserved_socket: reserved_socket,
            agent: None,
        }
    }

    fn paths(&self) -> Paths {
        Paths::new(self.temp_dir.path().join("agent"))
    }

    /// Starts an agent that has not received its exports yet.
    fn start_agent(&mut self) {
        let (desired_tx, desired_rx) = watch::channel(None);
        let (status_tx, status_rx) = watch::channel(Vec::new());
        // The supervisor serves NFS on `peer_port + 1`.
        let peer_port = Ok(self.port - 1);
        let supervisor = Supervisor::new(
            &self.paths(),
            CgroupSupport::none(),
            &peer_port,
            desired_rx,
            status_tx,
        );
        let stop = CancellationToken::new();
        let supervisor_task = tokio::spawn(supervisor.run(stop.clone()));
        self.agent = Some(TestAgent { desired_tx, status_rx, stop, supervisor_task });
    }

    async fn stop_agent(&mut self) {
        let agent = self.agent.take().unwrap();
        agent.stop.cancel();
        agent.supervisor_task.await.unwrap();
    }

    fn export(&self, number: u16, name: &str) -> Export {
        let directory = self.temp_dir.path().join(name).to_string_lossy().into_owned().into();
        Export { number, name: name.into(), directory, read_only: false }
    }

    /// Sends the desired exports, as the leader would.
    fn set_exports(&self, exports: Vec<Export>, clients: &[&str]) {
        let clients = clients.iter().copied().map(String::from).collect();
        self.agent
            .as_ref()
            .unwrap()
            .desired_tx
            .send_replace(Some(DesiredExports { exports, clients }));
    }

    /// Waits until each export reports the corresponding entry of `problems`. `SERVED` means that
    /// the export has no problem, and is served.
    async fn wait_for_export_statuses(&mut self, problems: &[&str]) {
        let status_rx = &mut self.agent.as_mut().unwrap().status_rx;
        let matches_problems = |statuses: &Vec<v1::ServedDirectory>| {
            let is_as_expected = |(status, problem): (&v1::ServedDirectory, &&str)| match *problem {
                SERVED => status.problem.is_empty() && status.bytes > 0,
                problem => status.problem.contains(problem),
            };
            statuses.len() == problems.len() && statuses.iter().zip(problems).all(is_as_expected)
        };
        let result = timeout(TIMEOUT, status_rx.wait_for(matches_problems)).await.map(drop);
        assert!(result.is_ok(), "expected {problems:?}, got {:?}", *status_rx.borrow());
    }

    fn server_pid(&self) -> Option<i32> {
        NfsServer::new(&self.paths(), CgroupSupport::none()).find_pid()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        kill_server(&self.paths());
    }
}

#[yard_test::needs("root and NFS-Ganesha")]
#[tokio::test]
async fn exports_survive_agent_restarts_and_server_crashes_as_root() {
    let mut node = TestNode::new();
    let data_export = node.export(7, "data");
    let extra_export = node.export(8, "more");
    prepare_for_serving(Path::new(&*data_export.directory), node.paths().root()).unwrap();
    node.start_agent();
    node.set_exports(vec![data_export.clone()], &["10.0.0.0/24"]);
    node.wait_for_export_statuses(&[SERVED]).await;
    let first_pid = node.server_pid().unwrap();
    // The second directory is missing, as on a replaced node. The agent must not create it.
    node.set_exports(vec![data_export.clone(), extra_export.clone()], &["10.0.0.0/24"]);
    node.wait_for_export_statuses(&[SERVED, "is its disk mounted"]).await;
    prepare_for_serving(Path::new(&*extra_export.directory), node.paths().root()).unwrap();
    node.set_exports(vec![data_export.clone(), extra_export.clone()], &["10.0.0.0/24", "10.0.1.7"]);
    node.wait_for_export_statuses(&[SERVED, SERVED]).await;
    assert_eq!(node.server_pid(), Some(first_pid), "the server keeps running");
    node.stop_agent().await;
    assert_eq!(node.server_pid(), Some(first_pid), "the server outlives the agent");
    node.start_agent();
    // Let the new agent run without desired exports: it must leave the server alone.
    tokio::task::yield_now().await;
    node.set_exports(vec![data_export.clone(), extra_export], &["10.0.0.0/24"]);
    node.wait_for_export_statuses(&[SERVED, SERVED]).await;
    assert_eq!(node.server_pid(), Some(first_pid));
    // Kill the server that the previous agent started.
    process::kill_all(&[first_pid]);
    let status_rx = &mut node.agent.as_mut().unwrap().status_rx;
    timeout(TIMEOUT, status_rx.wait_for(|statuses| !statuses[0].problem.is_empty()))
        .await
        .unwrap()
        .unwrap();
    node.wait_for_export_statuses(&[SERVED, SERVED]).await;
    assert!(node.server_pid().is_some_and(|pid| pid != first_pid));
    node.set_exports(Vec::new(), &[]);
    node.wait_for_export_statuses(&[]).await;
    assert_eq!(node.server_pid(), None);
    assert!(Path::new(&*data_export.directory).exists(), "the directory is not deleted");
    node.stop_agent().await;
}

#[yard_test::needs("root and NFS-Ganesha")]
#[tokio::test]
async fn a_port_conflict_is_reported_as_root() {
    let mut node = TestNode::new();
    let data_export = node.export(7, "data");
    prepare_for_serving(Path::new(&*data_export.directory), node.paths().root()).unwrap();
    let conflicting_listener = TcpListener::bind(("0.0.0.0", node.port)).unwrap();
    node.start_agent();
    node.set_exports(vec![data_export], &[]);
    node.wait_for_export_statuses(&[&format!("port {} is in use by another program", node.port)])
        .await;
    let conditions: Vec<_> =
        health_conditions(&node.agent.as_ref().unwrap().status_rx.borrow()).collect();
    assert!(conditions[0].why.contains("is not served to other nodes: port"), "{conditions:?}");
    drop(conflicting_listener);
    node.wait_for_export_statuses(&[SERVED]).await;
    node.stop_agent().await;
}
