//! A test cluster with one coordinator on loopback, and API clients for its users.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use yard_common::id::PrincipalId;
use yard_common::state::JobState;
use yard_coordinator::env::SystemEnv;
use yard_coordinator::{
    BuildInfo, Handle, InitOptions, NewCluster, Options, ServeError, Service, init,
    issue_user_identity,
};
use yard_proto::v1::cluster_service_client::ClusterServiceClient;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::node_service_client::NodeServiceClient;
use yard_proto::v1::user_service_client::UserServiceClient;
use yard_proto::v1::{self, watch_response};
use yard_runtime::identity::{Identity, KeyWithCsr, PrincipalKind, Token, Trust};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};

/// How long a test waits for a condition before it fails. A passing test never waits this long.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

static NEXT_REQUEST_NUMBER: AtomicU64 = AtomicU64::new(1);

/// A request id that was not used before.
pub(crate) fn request_id() -> bytes::Bytes {
    let number = NEXT_REQUEST_NUMBER.fetch_add(1, Ordering::Relaxed);
    u128::from(number).to_be_bytes().to_vec().into()
}

/// Reserves a loopback address until this process exits, even while no coordinator listens on it.
pub(crate) fn reserve_address() -> SocketAddr {
    // The socket stays bound without listening, so the kernel gives the port to no other process.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    std::mem::forget(socket);
    address
}

/// A running cluster with one coordinator.
pub(crate) struct TestCluster {
    temp_dir: TempDir,
    data_dir: PathBuf,
    listen_address: SocketAddr,
    pub(crate) init_result: NewCluster,
    /// Controls the running coordinator.
    pub(crate) handle: Handle,
    service_task: JoinHandle<Result<(), ServeError>>,
}

impl TestCluster {
    /// Initializes a cluster, and starts its coordinator.
    pub(crate) async fn start() -> TestCluster {
        TestCluster::start_with_build(BuildInfo::CURRENT).await
    }

    /// Like [`TestCluster::start`], but simulates the program version `build`.
    pub(crate) async fn start_with_build(build: BuildInfo) -> TestCluster {
        let temp_dir = tempfile::tempdir().unwrap();
        let data_dir = temp_dir.path().join("member");
        // The address is recorded in the log, so the port must be known before the coordinator
        // starts.
        let listen_address = reserve_address();
        let options = InitOptions {
            data_dir: data_dir.clone(),
            address: listen_address.to_string(),
            admin_name: "ada".into(),
            admin_unix_login: None,
            build,
        };
        let init_result = init(options, Arc::new(SystemEnv)).await.unwrap();
        let (handle, service_task) =
            TestCluster::spawn_and_wait_until_ready(&data_dir, listen_address, build).await;
        TestCluster { temp_dir, data_dir, listen_address, init_result, handle, service_task }
    }

    async fn spawn_and_wait_until_ready(
        data_dir: &std::path::Path,
        listen_address: SocketAddr,
        build: BuildInfo,
    ) -> (Handle, JoinHandle<Result<(), ServeError>>) {
        let (handle, service_task) =
            TestCluster::spawn_coordinator(data_dir, listen_address, build).await;
        assert!(handle.wait_until_ready().await);
        (handle, service_task)
    }

    async fn spawn_coordinator(
        data_dir: &std::path::Path,
        listen_address: SocketAddr,
        build: BuildInfo,
    ) -> (Handle, JoinHandle<Result<(), ServeError>>) {
        let options = Options { build, ..Options::new(data_dir.to_path_buf(), listen_address) };
        let service = Service::start(options, Arc::new(SystemEnv)).await.unwrap();
        let handle = service.handle();
        (handle, tokio::spawn(service.wait()))
    }

    /// Shuts the coordinator down cleanly, and restarts it from its data directory.
    pub(crate) async fn restart(self) -> TestCluster {
        self.restart_with_build(BuildInfo::CURRENT).await
    }

    /// Like [`TestCluster::restart`], but simulates the program version `build`.
    pub(crate) async fn restart_with_build(mut self, build: BuildInfo) -> TestCluster {
        self.handle.shutdown();
        timeout(TEST_TIMEOUT, &mut self.service_task).await.unwrap().unwrap().unwrap();
        let (handle, service_task) =
            TestCluster::spawn_and_wait_until_ready(&self.data_dir, self.listen_address, build)
                .await;
        TestCluster { handle, service_task, ..self }
    }

    /// Starts a copy of the cluster's current data directory at another address. The copy acts like
    /// an outdated coordinator of the same cluster.
    pub(crate) async fn start_copy(&self) -> TestCluster {
        let temp_dir = tempfile::tempdir().unwrap();
        let data_dir = temp_dir.path().join("member");
        // Retry, because the copy fails if the running coordinator renames a temporary file
        // meanwhile.
        let try_copy = |_| {
            let _ = std::fs::remove_dir_all(&data_dir);
            let mut copy_command = std::process::Command::new("cp");
            copy_command.arg("-a").args([&self.data_dir, &data_dir]).status().unwrap().success()
        };
        assert!((0..10).any(try_copy));
        let listen_address = reserve_address();
        let (handle, service_task) =
            TestCluster::spawn_and_wait_until_ready(&data_dir, listen_address, BuildInfo::CURRENT)
                .await;
        let init_result = self.init_result.clone();
        TestCluster { temp_dir, data_dir, listen_address, init_result, handle, service_task }
    }

    /// Restarts the coordinator as the program version `build`, and does not wait until it is
    /// ready, because that version may refuse to run. Returns the temporary directory, which the
    /// caller must keep, and the coordinator's Tokio task.
    pub(crate) async fn restart_without_waiting(
        mut self,
        build: BuildInfo,
    ) -> (TempDir, JoinHandle<Result<(), ServeError>>) {
        self.handle.shutdown();
        timeout(TEST_TIMEOUT, &mut self.service_task).await.unwrap().unwrap().unwrap();
        let (_, service_task) =
            TestCluster::spawn_coordinator(&self.data_dir, self.listen_address, build).await;
        (self.temp_dir, service_task)
    }

    /// Restarts the coordinator with its log deleted. No other coordinator can supply the log, so
    /// it never catches up.
    pub(crate) async fn restart_without_log(mut self) -> TestCluster {
        self.handle.shutdown();
        timeout(TEST_TIMEOUT, &mut self.service_task).await.unwrap().unwrap().unwrap();
        std::fs::remove_dir_all(self.data_dir.join("data")).unwrap();
        let (handle, service_task) =
            TestCluster::spawn_coordinator(&self.data_dir, self.listen_address, BuildInfo::CURRENT)
                .await;
        TestCluster { handle, service_task, ..self }
    }

    /// Shuts the coordinator down cleanly.
    pub(crate) async fn stop(self) {
        self.handle.shutdown();
        timeout(TEST_TIMEOUT, self.service_task).await.unwrap().unwrap().unwrap();
    }

    pub(crate) fn address(&self) -> String {
        self.listen_address.to_string()
    }

    /// A connection that authenticates with the given certificate.
    pub(crate) fn channel(&self, identity: &Identity) -> Channel {
        let tls = ClientTls::new(identity).unwrap();
        channel(&self.address(), &tls, ExpectedServer::Any(PrincipalKind::Member)).unwrap()
    }

    /// A connection without a client certificate, and its TLS configuration. It verifies the server
    /// by the fingerprint of the cluster's CA.
    pub(crate) fn anonymous_channel(&self) -> (Channel, Arc<ClientTls>) {
        let tls = ClientTls::pinned(self.init_result.admin_identity.trust().fingerprint());
        (channel(&self.address(), &tls, ExpectedServer::Any(PrincipalKind::Member)).unwrap(), tls)
    }

    /// Clients for the first administrator, `ada`.
    pub(crate) fn admin(&self) -> UserClients {
        self.clients_for(&self.init_result.admin_identity)
    }

    /// Clients for the user with this certificate.
    pub(crate) fn clients_for(&self, identity: &Identity) -> UserClients {
        UserClients::new(self.channel(identity))
    }

    /// Adds a user, and logs that user in with a token.
    pub(crate) async fn add_user(
        &self,
        name: &str,
        grants: Vec<v1::Grant>,
    ) -> (UserClients, Identity) {
        let mut admin = self.admin();
        let request = v1::AddUserRequest {
            request_id: request_id(),
            user: name.into(),
            unix_login: String::new(),
            grants,
        };
        admin.users.add(request).await.unwrap();
        let token = admin.create_login_token(name).await;
        let identity = self.log_in(&token).await.unwrap();
        (self.clients_for(&identity), identity)
    }

    /// Issues a user certificate directly with the coordinator's CA keys, bypassing the API. The
    /// certificate is dated now, or at `valid_from_wall_ms` if that is later.
    pub(crate) fn issue_certificate(&self, user: PrincipalId, valid_from_wall_ms: u64) -> Identity {
        issue_user_identity(&self.data_dir, user, valid_from_wall_ms, &SystemEnv).unwrap()
    }

    /// Redeems a login token with a new key.
    pub(crate) async fn log_in(&self, token: &Token) -> Result<Identity, Status> {
        let key = KeyWithCsr::new().unwrap();
        let certificate = self.log_in_with_key(token, &key, request_id()).await?;
        // The new identity trusts the same CAs as the administrator's.
        let trust: Trust = self.init_result.admin_identity.trust().clone();
        Ok(key.into_identity(&certificate, trust).unwrap())
    }

    /// Redeems a login token with the given key and request id, and returns the certificate.
    pub(crate) async fn log_in_with_key(
        &self,
        token: &Token,
        key: &KeyWithCsr,
        request_id: bytes::Bytes,
    ) -> Result<bytes::Bytes, Status> {
        let request = v1::LoginRequest {
            request_id,
            token_id: token.id.to_u128().to_be_bytes().to_vec().into(),
            token_secret: Some(token.secret.reveal().to_string().into()),
            csr_der: key.der().to_vec().into(),
        };
        let (anonymous_channel, _) = self.anonymous_channel();
        let mut users = UserServiceClient::new(anonymous_channel);
        Ok(users.login(request).await?.into_inner().chain_der.remove(0))
    }
}

/// The API clients of one user.
#[derive(Clone)]
pub(crate) struct UserClients {
    pub(crate) channel: Channel,
    pub(crate) jobs: JobServiceClient<Channel>,
    pub(crate) nodes: NodeServiceClient<Channel>,
    pub(crate) users: UserServiceClient<Channel>,
    pub(crate) cluster: ClusterServiceClient<Channel>,
}

impl UserClients {
    pub(crate) fn new(channel: Channel) -> UserClients {
        UserClients {
            jobs: JobServiceClient::new(channel.clone()),
            nodes: NodeServiceClient::new(channel.clone()),
            users: UserServiceClient::new(channel.clone()),
            cluster: ClusterServiceClient::new(channel.clone()),
            channel,
        }
    }

    pub(crate) async fn create_login_token(&mut self, user: &str) -> Token {
        // A `life_ms` of 0 requests the maximum lifetime.
        let request =
            v1::CreateLoginTokenRequest { request_id: request_id(), user: user.into(), life_ms: 0 };
        let response = self.users.create_login_token(request).await.unwrap().into_inner();
        response.token.unwrap().text.parse().unwrap()
    }

    pub(crate) async fn create_join_token(&mut self) -> Token {
        let request = v1::CreateJoinTokenRequest {
            request_id: request_id(),
            pool: "default".into(),
            ..Default::default()
        };
        let response = self.nodes.create_join_token(request).await.unwrap().into_inner();
        response.token.unwrap().text.parse().unwrap()
    }

    /// Submits a job file.
    pub(crate) async fn submit(&mut self, spec: &str) -> Result<v1::SubmitResponse, Status> {
        let request = v1::SubmitRequest {
            request_id: request_id(),
            spec: spec.into(),
            submit_dir: "/srv".into(),
            ..Default::default()
        };
        Ok(self.jobs.submit(request).await?.into_inner())
    }

    pub(crate) async fn get_job(&mut self, id: u64) -> Result<v1::Job, Status> {
        let response = self.jobs.get(v1::GetJobRequest { job_id: id }).await?;
        Ok(response.into_inner().job.unwrap())
    }

    /// Watches a job's events from its submission on, until it enters `state`.
    pub(crate) async fn wait_for_job_state(
        &mut self,
        submit_response: &v1::SubmitResponse,
        state: JobState,
    ) {
        let request = v1::WatchJobsRequest {
            from_index: submit_response.applied_index,
            job_ids: vec![submit_response.job_id],
            ..Default::default()
        };
        let expected_state = v1::JobState::from(state);
        let watch = async {
            let mut events = self.jobs.watch(request).await.unwrap().into_inner();
            while let Some(response) = events.message().await.unwrap() {
                let Some(watch_response::What::Event(event)) = response.what else { continue };
                if let Some(v1::event::What::Job(transition)) = event.what
                    && transition.state() == expected_state
                {
                    return;
                }
            }
            panic!("the watch ended before the job was {state}");
        };
        timeout(TEST_TIMEOUT, watch).await.unwrap();
    }
}
