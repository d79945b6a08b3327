//! Coordinator membership: joins, leader transfers and removals, over real connections in one
//! process.

use crate::service::agent::FakeAgent;
use crate::service::cluster::{
    TEST_TIMEOUT, TestCluster, UserClients, request_id, reserve_address,
};
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;
use yard_common::ExitCause;
use yard_common::id::{MemberId, PrincipalId};
use yard_common::state::JobState;
use yard_coordinator::env::SystemEnv;
use yard_coordinator::limits::LOG_RETAINED_ENTRIES;
use yard_coordinator::proposer::Leadership;
use yard_coordinator::{
    BuildInfo, Handle, JoinError, JoinOptions, Options, ServeError, Service, join,
};
use yard_core::command::{AccessCommand, Actor, Capability, Command};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::internal::member_service_client::MemberServiceClient;
use yard_proto::internal::{
    JoinMemberRequest, JoinMemberResponse, ReadIndexRequest, SecretsRequest,
};
use yard_proto::v1;
use yard_proto::v1::secret_service_client::SecretServiceClient;
use yard_runtime::identity::{Authority, Identity, KeyWithCsr, Token};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};

/// The highest feature level that this version supports.
const FEATURE_LEVEL_MAX: u32 = BuildInfo::CURRENT.feature_level_max.0;
/// The error code for a coordinator that is no longer part of the cluster.
const NOT_IN_CLUSTER: &str = "Y3008";

/// A coordinator that joined the test cluster after the founding one.
struct JoinedCoordinator {
    temp_dir: TempDir,
    address: SocketAddr,
    id: MemberId,
    /// The coordinator's handle and Tokio task. `None` while it is stopped.
    service: Option<(Handle, JoinHandle<Result<(), ServeError>>)>,
}

pub(crate) async fn create_coordinator_token(admin: &mut UserClients) -> Token {
    // A `life_ms` of 0 requests the maximum lifetime.
    let request = v1::CreateMemberTokenRequest { request_id: request_id(), life_ms: 0 };
    let response = admin.cluster.create_member_token(request).await.unwrap().into_inner();
    response.token.unwrap().text.parse().unwrap()
}

fn join_options(
    data_dir: PathBuf,
    token: &Token,
    cluster_address: String,
    own_address: String,
) -> JoinOptions {
    JoinOptions {
        data_dir,
        token: token.clone(),
        coordinator_addresses: vec![cluster_address],
        address: own_address,
        timeout: Duration::from_secs(10),
        build: BuildInfo::CURRENT,
    }
}

impl JoinedCoordinator {
    async fn join(cluster: &TestCluster) -> JoinedCoordinator {
        JoinedCoordinator::join_with_temp_dir(cluster, tempfile::tempdir().unwrap()).await
    }

    async fn join_with_temp_dir(cluster: &TestCluster, temp_dir: TempDir) -> JoinedCoordinator {
        let address = reserve_address();
        let token = create_coordinator_token(&mut cluster.admin()).await;
        let data_dir = temp_dir.path().join("member");
        let cluster_address = cluster.address();
        let join_result =
            join(join_options(data_dir, &token, cluster_address, address.to_string()))
                .await
                .unwrap();
        assert_eq!(join_result.cluster, cluster.init_result.cluster);
        let mut coordinator =
            JoinedCoordinator { temp_dir, address, id: join_result.member, service: None };
        coordinator.start().await;
        coordinator
    }

    fn data_dir(&self) -> PathBuf {
        self.temp_dir.path().join("member")
    }

    async fn start(&mut self) {
        let options = Options::new(self.data_dir(), self.address);
        let service = Service::start(options, Arc::new(SystemEnv)).await.unwrap();
        let handle = service.handle();
        self.service = Some((handle, tokio::spawn(service.wait())));
    }

    fn handle(&self) -> &Handle {
        let (handle, _) = self.service.as_ref().unwrap();
        handle
    }

    async fn stop(&mut self) {
        let (handle, service_task) = self.service.take().unwrap();
        handle.shutdown();
        timeout(TEST_TIMEOUT, service_task).await.unwrap().unwrap().unwrap();
    }

    /// Clients for the administrator that connect to this coordinator.
    fn admin(&self, cluster: &TestCluster) -> UserClients {
        clients_at(self.address, &cluster.init_result.admin_identity)
    }
}

fn channel_at(address: SocketAddr, identity: &Identity) -> Channel {
    let tls = ClientTls::new(identity).unwrap();
    let expected_server = ExpectedServer::Any(yard_runtime::identity::PrincipalKind::Member);
    channel(&address.to_string(), &tls, expected_server).unwrap()
}

fn clients_at(address: SocketAddr, identity: &Identity) -> UserClients {
    UserClients::new(channel_at(address, identity))
}

/// Calls `probe` until it returns a value. Fails the test after `TEST_TIMEOUT`.
async fn poll_until<T, F: Future<Output = Option<T>>>(
    description: &str,
    probe: impl Fn() -> F,
) -> T {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until there are `count` voters, and no membership change is in progress.
async fn wait_for_voter_count(handle: &Handle, count: usize) {
    poll_until("voters", || async {
        let (_, state) = handle.raft().state();
        let membership = &state.membership;
        (membership.new_voters.is_none() && membership.voters.len() == count).then_some(())
    })
    .await;
}

/// Starts a cluster led by coordinator 1, and joins coordinators 2 and 3.
async fn start_three_coordinators() -> (TestCluster, [JoinedCoordinator; 2]) {
    let cluster = TestCluster::start().await;
    let followers =
        [JoinedCoordinator::join(&cluster).await, JoinedCoordinator::join(&cluster).await];
    wait_for_voter_count(&cluster.handle, 3).await;
    for follower in &followers {
        assert!(timeout(TEST_TIMEOUT, follower.handle().wait_until_ready()).await.unwrap());
    }
    (cluster, followers)
}

fn current_leader(handle: &Handle) -> Option<MemberId> {
    match *handle.raft().watch_leadership().borrow() {
        Leadership::Leader { id, .. } => Some(id.member),
        Leadership::Follower { leader } => leader,
    }
}

const SMALL_JOB: &str = "name: j\nresources: { cpus: 1, memory: 1MiB }\ncommand: \"true\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_coordinator_accepts_writes_and_jobs_survive_the_loss_of_the_leader() {
    let (cluster, mut followers) = start_three_coordinators().await;
    assert_eq!(followers.each_ref().map(|follower| follower.id), [MemberId(2), MemberId(3)]);
    let first_job = cluster.admin().submit(SMALL_JOB).await.unwrap();
    // A follower accepts a job too, and continues the same sequence of job ids.
    let forwarded_job = followers[1].admin(&cluster).submit(SMALL_JOB).await.unwrap();
    assert_eq!(forwarded_job.job_id, first_job.job_id + 1);
    // A repeated request takes effect once, even if it is sent to different coordinators.
    let request = v1::SubmitRequest {
        request_id: request_id(),
        spec: SMALL_JOB.into(),
        submit_dir: "/srv".into(),
        ..Default::default()
    };
    let mut job_ids = Vec::new();
    for mut user in [followers[0].admin(&cluster), followers[1].admin(&cluster), cluster.admin()] {
        job_ids.push(user.jobs.submit(request.clone()).await.unwrap().into_inner().job_id);
    }
    assert_eq!(job_ids, [forwarded_job.job_id + 1; 3]);
    let status = followers[0].admin(&cluster).cluster.status(v1::StatusRequest::default()).await;
    let status = status.unwrap().into_inner();
    let roles: Vec<_> = status.members.iter().map(v1::Member::role).collect();
    use v1::MemberRole::{Follower, Leader};
    assert_eq!(roles, [Leader, Follower, Follower]);
    for member in &status.members {
        let is_being_removed = member.leaves;
        let unreachable_reason = member.unreachable.as_str();
        assert_eq!((unreachable_reason, is_being_removed), ("", false));
        assert!(member.lag_entries.is_some() && member.flush_p99_us.is_some(), "{member:?}");
        assert!(member.certificate_expires_wall_ms.is_some() && !member.version.is_empty());
    }
    assert_eq!(status.leader.map(|leader| leader.member_id), Some(1));

    let follower_clients = followers.each_ref().map(|follower| follower.admin(&cluster));
    cluster.stop().await;
    let [mut second_client, mut third_client] = follower_clients;
    let job_after_failover = poll_until("a new leader", || {
        let mut second_client = second_client.clone();
        async move { second_client.submit(SMALL_JOB).await.ok() }
    })
    .await;
    assert_eq!(job_after_failover.job_id, forwarded_job.job_id + 2);
    for id in [first_job.job_id, forwarded_job.job_id, job_after_failover.job_id] {
        assert_eq!(third_client.get_job(id).await.unwrap().id, id);
    }
    let _ = second_client.get_job(first_job.job_id).await.unwrap();
    followers[0].stop().await;
    followers[1].stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_coordinators_store_the_ca_keys_privately() {
    let (cluster, followers) = start_three_coordinators().await;
    for follower in &followers {
        let mut admin = follower.admin(&cluster);
        let token = admin.create_join_token().await;
        assert_eq!(token.fingerprint, cluster.init_result.admin_identity.trust().fingerprint());
        let authority = Authority::load(&follower.data_dir().join("authority")).unwrap();
        assert_eq!(authority.trust().fingerprint(), token.fingerprint);
        let mode = |path: &Path| {
            use std::os::unix::fs::PermissionsExt;
            std::fs::metadata(path).unwrap().permissions().mode() & 0o777
        };
        assert_eq!(mode(&follower.data_dir().join("authority")), 0o700);
        assert_eq!(mode(&follower.data_dir().join("authority/member-ca.key")), 0o600);
        assert!(!follower.data_dir().join("request.key").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_coordinator_catches_up() {
    let (cluster, mut followers) = start_three_coordinators().await;
    followers[0].stop().await;
    let submit_response = cluster.admin().submit(SMALL_JOB).await.unwrap();
    followers[0].start().await;
    assert!(timeout(TEST_TIMEOUT, followers[0].handle().wait_until_ready()).await.unwrap());
    let job = followers[0].admin(&cluster).get_job(submit_response.job_id).await.unwrap();
    assert_eq!(job.id, submit_response.job_id);
    let leader_raft = cluster.handle.raft();
    let follower_raft = followers[0].handle().raft();
    let (index, _) = leader_raft.state();
    follower_raft
        .watch_applied_index()
        .wait_for(|applied_index| *applied_index >= index)
        .await
        .unwrap();
    let hashes = |state: &yard_core::state::State| (state.history_hash, state.digest);
    let (follower_index, follower_state) = follower_raft.state();
    let (leader_index, leader_state) = leader_raft.state();
    if follower_index == leader_index {
        assert_eq!(hashes(&follower_state), hashes(&leader_state));
    }
}

/// Adds a user for each number, with one log entry per user.
async fn add_users(handle: &Handle, numbers: std::ops::RangeInclusive<u64>) {
    let raft = handle.raft();
    for number in numbers {
        let name = format!("user-{number}");
        let command =
            Command::Access(AccessCommand::AddUser { name, unix_login: None, grants: vec![] });
        raft.propose(Actor::User(PrincipalId(0)), None, &command).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiner_accepts_a_leader_that_is_not_in_the_initial_membership() {
    let cluster = TestCluster::start().await;
    // Write more entries than the leader sends in one batch. The first batch that a joiner receives
    // then has only the initial membership: the founding coordinator, which will no longer be the
    // leader.
    add_users(&cluster.handle, 0..=700).await;
    let followers =
        [JoinedCoordinator::join(&cluster).await, JoinedCoordinator::join(&cluster).await];
    wait_for_voter_count(&cluster.handle, 3).await;
    let transfer_request = v1::TransferLeaderRequest { member_id: followers[0].id.0 };
    cluster.admin().cluster.transfer_leader(transfer_request).await.unwrap();
    let joiner = JoinedCoordinator::join(&cluster).await;
    let (index, _) = followers[0].handle().raft().state();
    let mut applied_rx = joiner.handle().raft().watch_applied_index();
    let catch_up = applied_rx.wait_for(|applied_index| *applied_index >= index);
    timeout(TEST_TIMEOUT, catch_up).await.expect("the joiner catches up").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_joiner_receives_a_snapshot_and_the_attempt_journal() {
    let cluster = TestCluster::start().await;
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = cluster.admin().submit(SMALL_JOB).await.unwrap();
    let (desired, _) = stream.wait_for_assignments().await;
    let reports = agent.reports_of_complete_run(&desired.assignments[0], ExitCause::Exited(3));
    stream.send_reports(&reports).await;
    cluster.admin().wait_for_job_state(&job, JobState::Failed).await;
    let raft = cluster.handle.raft();
    // Write more entries than the log retains behind a snapshot, so that the snapshot purges the
    // earliest ones.
    add_users(&cluster.handle, 0..=LOG_RETAINED_ENTRIES).await;
    let (index, _) = raft.state();
    raft.trigger_snapshot().await.unwrap();
    poll_until("the snapshot", || async {
        raft.latest_snapshot()
            .is_some_and(|(snapshot_index, _)| snapshot_index >= index)
            .then_some(())
    })
    .await;
    // Give the leader time to purge the entries that the snapshot covers.
    sleep(Duration::from_millis(100)).await;
    let joiner = JoinedCoordinator::join(&cluster).await;
    let joiner_raft = joiner.handle().raft();
    joiner_raft
        .watch_applied_index()
        .wait_for(|applied_index| *applied_index >= index)
        .await
        .unwrap();
    let (_, leader_state) = raft.state();
    let (_, joiner_state) = joiner_raft.state();
    assert_eq!(joiner_state.principals.len(), leader_state.principals.len());
    assert!(joiner_raft.latest_snapshot().is_some(), "the leader has purged the earliest entries");
    // The joiner also applies an entry that follows the snapshot.
    let unused_number = 99_999;
    add_users(&cluster.handle, unused_number..=unused_number).await;
    let (index, leader_state) = raft.state();
    joiner_raft
        .watch_applied_index()
        .wait_for(|applied_index| *applied_index >= index)
        .await
        .unwrap();
    let (_, joiner_state) = joiner_raft.state();
    assert_eq!(joiner_state.principals.len(), leader_state.principals.len());
    // The state no longer records where the job ran, so the joiner needs the attempt journal.
    let list_attempts = async |mut user: UserClients| {
        let request = v1::AttemptsRequest { job_id: job.job_id, ..Default::default() };
        user.jobs.attempts(request).await.ok().map(|response| response.into_inner().attempts)
    };
    let expected_attempts = list_attempts(cluster.admin()).await.unwrap();
    // `shares` is the API's name for assignments.
    assert_eq!(expected_attempts[0].shares[0].node, "n1");
    poll_until("the attempt journal", || async {
        list_attempts(joiner.admin(&cluster))
            .await
            .filter(|attempts| *attempts == expected_attempts)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_and_coordinators_are_removed() {
    let (cluster, mut followers) = start_three_coordinators().await;
    let [second_coordinator, third_coordinator] = &mut followers;
    let mut admin = cluster.admin();
    let transfer_request = v1::TransferLeaderRequest { member_id: 3 };
    let response = admin.cluster.transfer_leader(transfer_request).await.unwrap().into_inner();
    assert_eq!(response.leader.unwrap().member_id, 3);
    assert_eq!(current_leader(&cluster.handle), Some(MemberId(3)));
    // A follower rejects the removal, and names the leader.
    let remove_second_request = v1::RemoveMemberRequest { member_id: 2 };
    let error = admin.cluster.remove_member(remove_second_request).await.unwrap_err();
    let leader_address = ErrorStatus::from_status(&error).metadata.get("leader").cloned();
    assert_eq!(leader_address, Some(third_coordinator.address.to_string()));

    let identity = Identity::load(&second_coordinator.data_dir().join("identity")).unwrap();
    let mut leader_admin = third_coordinator.admin(&cluster);
    // Stop coordinator 2 first, so that none of its requests is in flight when it is removed.
    second_coordinator.stop().await;
    let response =
        leader_admin.cluster.remove_member(remove_second_request).await.unwrap().into_inner();
    assert_eq!(response.members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 3]);
    // The follower applies the removal after the leader has replied.
    poll_until("the removal", || async {
        let (_, state) = cluster.handle.raft().state();
        state.has_left(MemberId(2)).then_some(())
    })
    .await;
    // The removed coordinator's certificate is rejected from now on.
    for address in [third_coordinator.address.to_string(), cluster.address()] {
        let tls = ClientTls::new(&identity).unwrap();
        let expected_server = ExpectedServer::Any(yard_runtime::identity::PrincipalKind::Member);
        let mut client =
            MemberServiceClient::new(channel(&address, &tls, expected_server).unwrap());
        let error = client.read_index(ReadIndexRequest {}).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated, "{error:?}");
    }
    // A leader that is asked to remove itself first transfers leadership. The new leader then
    // performs the removal.
    let remove_third_request = v1::RemoveMemberRequest { member_id: 3 };
    let error = leader_admin.cluster.remove_member(remove_third_request).await.unwrap_err();
    let new_leader_address = ErrorStatus::from_status(&error).metadata.get("leader").cloned();
    assert_eq!(new_leader_address, Some(cluster.address()), "leadership moved: {error:?}");
    poll_until("the removal by the new leader", || {
        let mut admin = admin.clone();
        async move { admin.cluster.remove_member(remove_third_request).await.ok() }
    })
    .await;
    wait_for_voter_count(&cluster.handle, 1).await;
    // The last coordinator cannot be removed.
    let remove_last_request = v1::RemoveMemberRequest { member_id: 1 };
    let error = admin.cluster.remove_member(remove_last_request).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition, "{error:?}");
    assert!(cluster.admin().submit(SMALL_JOB).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_is_rejected_if_it_would_lose_the_quorum() {
    let (cluster, mut followers) = start_three_coordinators().await;
    let [second_coordinator, _] = &mut followers;
    second_coordinator.stop().await;
    let mut admin = cluster.admin();
    poll_until("coordinator 2 to be reported unreachable", || {
        let mut admin = admin.clone();
        async move {
            let status = admin.cluster.status(v1::StatusRequest::default()).await.ok()?;
            let unreachable_reason = &status.get_ref().members[1].unreachable;
            // Give the leader time to notice the missed Raft heartbeats too.
            sleep(Duration::from_millis(600)).await;
            (!unreachable_reason.is_empty()).then_some(())
        }
    })
    .await;
    let transfer_request = v1::TransferLeaderRequest { member_id: 2 };
    let error = admin.cluster.transfer_leader(transfer_request).await.unwrap_err();
    assert!(error.message().contains("does not answer"), "{error:?}");
    let remove_healthy_request = v1::RemoveMemberRequest { member_id: 3 };
    let error = admin.cluster.remove_member(remove_healthy_request).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("only 1 answer"), "{error:?}");
    // The stopped coordinator can be removed.
    let remove_stopped_request = v1::RemoveMemberRequest { member_id: 2 };
    admin.cluster.remove_member(remove_stopped_request).await.unwrap();
    wait_for_voter_count(&cluster.handle, 2).await;
}

/// Sends the join request of a coordinator at `address`, without starting that coordinator.
pub(crate) async fn send_join_request(
    cluster: &TestCluster,
    token: &Token,
    key_and_csr: &KeyWithCsr,
    address: &str,
    feature_level_max: u32,
) -> Result<JoinMemberResponse, tonic::Status> {
    let (channel, _) = cluster.anonymous_channel();
    let request = JoinMemberRequest {
        request_id: request_id(),
        token_id: token.id.to_u128().to_be_bytes().to_vec().into(),
        token_secret: Some(token.secret.reveal().to_string().into()),
        csr_der: key_and_csr.der().to_vec().into(),
        address: address.into(),
        version: "test".into(),
        feature_level_max,
    };
    Ok(MemberServiceClient::new(channel).join(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_can_be_retried_only_with_the_same_key() {
    let cluster = TestCluster::start().await;
    let token = create_coordinator_token(&mut cluster.admin()).await;
    let key_and_csr = KeyWithCsr::new().unwrap();
    let other_key_and_csr = KeyWithCsr::new().unwrap();
    for invalid_address in ["", "no port", "http://a:1/x"] {
        let error =
            send_join_request(&cluster, &token, &key_and_csr, invalid_address, FEATURE_LEVEL_MAX)
                .await
                .unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{invalid_address}");
    }
    let first_response =
        send_join_request(&cluster, &token, &key_and_csr, "127.0.0.1:1", FEATURE_LEVEL_MAX)
            .await
            .unwrap();
    let retry_response =
        send_join_request(&cluster, &token, &key_and_csr, "127.0.0.1:1", FEATURE_LEVEL_MAX)
            .await
            .unwrap();
    assert_eq!((first_response.member_id, retry_response.member_id), (2, 2));
    assert_eq!(retry_response.authority_key_pem.len(), 3);
    assert!(!format!("{retry_response:?}").contains("PRIVATE KEY"), "keys are redacted");
    let error =
        send_join_request(&cluster, &token, &other_key_and_csr, "127.0.0.1:2", FEATURE_LEVEL_MAX)
            .await
            .unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
    // A node's join token does not admit a coordinator.
    let node_token = cluster.admin().create_join_token().await;
    let error = send_join_request(
        &cluster,
        &node_token,
        &other_key_and_csr,
        "127.0.0.1:2",
        FEATURE_LEVEL_MAX,
    )
    .await
    .unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
    // Once the coordinator is removed, its token is no longer valid.
    let remove_request = v1::RemoveMemberRequest { member_id: 2 };
    cluster.admin().cluster.remove_member(remove_request).await.unwrap();
    let error = send_join_request(&cluster, &token, &key_and_csr, "127.0.0.1:1", FEATURE_LEVEL_MAX)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiner_keeps_its_private_key_when_an_outdated_coordinator_rejects_the_join() {
    let cluster = TestCluster::start().await;
    let temp_dir = tempfile::tempdir().unwrap();
    // A copy of the coordinator's data directory acts as an outdated coordinator. It has the same
    // CAs, but does not know the token that is created next.
    let outdated_coordinator = cluster.start_copy().await;
    let token = create_coordinator_token(&mut cluster.admin()).await;
    let data_dir = temp_dir.path().join("member");
    let own_address = reserve_address().to_string();
    let unused_address = reserve_address().to_string();
    let options_for = |addresses: &[&str]| JoinOptions {
        timeout: Duration::ZERO,
        coordinator_addresses: addresses.iter().map(ToString::to_string).collect(),
        ..join_options(data_dir.clone(), &token, String::new(), own_address.clone())
    };
    assert!(matches!(join(options_for(&[&unused_address])).await, Err(JoinError::TimedOut { .. })));
    // The cluster accepts the join, but the response is lost.
    let key_file = temp_dir.path().join(".member.join/request.key");
    let key_and_csr = KeyWithCsr::load(&key_file).unwrap();
    let lost_response =
        send_join_request(&cluster, &token, &key_and_csr, &own_address, FEATURE_LEVEL_MAX)
            .await
            .unwrap();
    let result = join(options_for(&[&outdated_coordinator.address()])).await;
    assert!(matches!(result, Err(JoinError::Refused(_))), "{result:?}");
    assert!(key_file.exists(), "an earlier try may have been accepted");
    let join_result =
        join(options_for(&[&outdated_coordinator.address(), &cluster.address()])).await.unwrap();
    assert_eq!(join_result.member, MemberId(lost_response.member_id));

    // After a rejection, the key is deleted only if no coordinator can have accepted it. So it is
    // kept while one address is unreachable, and deleted if all addresses reject the join.
    let data_dir = temp_dir.path().join("other");
    let token = create_coordinator_token(&mut cluster.admin()).await;
    let key_file = temp_dir.path().join(".other.join/request.key");
    let options_for = |addresses: &[&str]| JoinOptions {
        coordinator_addresses: addresses.iter().map(ToString::to_string).collect(),
        ..join_options(data_dir.clone(), &token, String::new(), reserve_address().to_string())
    };
    let result = join(options_for(&[&unused_address, &outdated_coordinator.address()])).await;
    assert!(matches!(result, Err(JoinError::Refused(_))) && key_file.exists());
    std::fs::remove_dir_all(temp_dir.path().join(".other.join")).unwrap();
    let result = join(options_for(&[&outdated_coordinator.address()])).await;
    assert!(matches!(result, Err(JoinError::Refused(_))) && !key_file.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_coordinator_detects_its_removal_and_stops() {
    let (cluster, mut followers) = start_three_coordinators().await;
    let [_, third_coordinator] = &mut followers;
    let remove_request = v1::RemoveMemberRequest { member_id: 3 };
    cluster.admin().cluster.remove_member(remove_request).await.unwrap();
    let (_, service_task) = third_coordinator.service.take().unwrap();
    let error = timeout(TEST_TIMEOUT, service_task).await.unwrap().unwrap().unwrap_err();
    assert_eq!(error.code(), Some(yard_common::ErrorCode::NotAMember), "{error:?}");
    assert!(error.is_bad_data_dir(), "a restart cannot help");
    assert!(cluster.admin().submit(SMALL_JOB).await.is_ok());
    // After a restart, the removed coordinator stops again.
    third_coordinator.start().await;
    let (_, service_task) = third_coordinator.service.take().unwrap();
    timeout(TEST_TIMEOUT, service_task).await.unwrap().unwrap().unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_from_another_cluster_incarnation_are_rejected() {
    let (cluster, followers) = start_three_coordinators().await;
    let identity = Identity::load(&followers[0].data_dir().join("identity")).unwrap();
    let tls = ClientTls::new(&identity).unwrap();
    let expected_server = ExpectedServer::Any(yard_runtime::identity::PrincipalKind::Member);
    let mut client =
        MemberServiceClient::new(channel(&cluster.address(), &tls, expected_server).unwrap());
    client.read_index(ReadIndexRequest {}).await.unwrap();
    let other_incarnation: u32 = 7;
    let mut request = tonic::Request::new(ReadIndexRequest {});
    request.metadata_mut().insert(yard_proto::INCARNATION_HEADER, other_incarnation.into());
    let error = client.read_index(request).await.unwrap_err();
    assert_eq!(ErrorStatus::from_status(&error).reason, NOT_IN_CLUSTER, "{error:?}");
    // A vote request with the wrong incarnation is rejected too, despite its valid certificate.
    let mut request = tonic::Request::new(yard_proto::internal::RaftMessage::default());
    request.metadata_mut().insert(yard_proto::INCARNATION_HEADER, other_incarnation.into());
    let error = client.vote(request).await.unwrap_err();
    assert_eq!(ErrorStatus::from_status(&error).reason, NOT_IN_CLUSTER, "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_creates_the_data_directory_atomically() {
    let cluster = TestCluster::start().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let token = create_coordinator_token(&mut cluster.admin()).await;
    let data_dir = temp_dir.path().join("member");
    let own_address = reserve_address().to_string();
    // No coordinator is reachable. The key is kept for the next try.
    let unreachable_options = JoinOptions {
        timeout: Duration::ZERO,
        ..join_options(data_dir.clone(), &token, reserve_address().to_string(), own_address.clone())
    };
    assert!(matches!(join(unreachable_options).await, Err(JoinError::TimedOut { .. })));
    assert!(!data_dir.exists());
    let key = std::fs::read(temp_dir.path().join(".member.join/request.key")).unwrap();
    assert!(!key.is_empty());
    // The address belongs to another cluster, which never receives the token. The key is kept,
    // because an earlier try may have been accepted.
    let foreign_cluster = TestCluster::start().await;
    let foreign_options =
        join_options(data_dir.clone(), &token, foreign_cluster.address(), own_address.clone());
    let error = join(foreign_options).await.unwrap_err();
    assert!(matches!(error, JoinError::WrongCluster(_)), "{error:?}");
    assert!(!data_dir.exists());
    assert_eq!(std::fs::read(temp_dir.path().join(".member.join/request.key")).unwrap(), key);

    let valid_options =
        join_options(data_dir.clone(), &token, cluster.address(), own_address.clone());
    let join_result = join(valid_options.clone()).await.unwrap();
    assert_eq!(join(valid_options).await.unwrap(), join_result, "a repeated join finds the result");
    assert!(!temp_dir.path().join(".member.join").exists());
    let second_token = create_coordinator_token(&mut cluster.admin()).await;
    let occupied_error =
        join(join_options(data_dir, &second_token, cluster.address(), own_address))
            .await
            .unwrap_err();
    assert!(matches!(occupied_error, JoinError::UnusableDataDir(_)), "{occupied_error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiner_decrypts_secrets_even_if_it_cannot_store_the_sealing_key() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let set_request = v1::SetSecretRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "hub".into(),
        value: Some(v1::SecretValue { data: "canary".into() }),
    };
    SecretServiceClient::new(admin.channel.clone()).set(set_request).await.unwrap();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let capability =
        Capability { name: "secrets".into(), details: "".into(), unavailable_reason: None };
    agent.inventory.capabilities = Some([capability].into());
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    stream.confirm_inventory(&agent).await;
    admin.submit("name: a\ncommand: 'true'\nsecrets: { KEY: hub }\n").await.unwrap();
    let (_, details) = stream.wait_for_assignments().await;

    // A regular file occupies the path of the sealing keys' directory. This simulates a coordinator
    // that an earlier version installed, and whose systemd service is not allowed to write there.
    let temp_dir = tempfile::tempdir().unwrap();
    std::fs::write(temp_dir.path().join("member-keys"), "").unwrap();
    let mut coordinator_without_key_dir =
        JoinedCoordinator::join_with_temp_dir(&cluster, temp_dir).await;
    let request = SecretsRequest { allocation_id: details[0].allocation_id, ..Default::default() };
    let client =
        AgentServiceClient::new(channel_at(coordinator_without_key_dir.address, &agent.identity));
    let secrets_call = poll_until("a secret", || {
        let mut client = client.clone();
        async move { client.secrets(request).await.ok() }
    });
    let secrets = secrets_call.await.into_inner().secrets;
    assert_eq!(&secrets[0].value.as_ref().unwrap().data[..], b"canary");

    let mut normal_coordinator = JoinedCoordinator::join(&cluster).await;
    let key_dir = normal_coordinator.temp_dir.path().join("member-keys");
    poll_until("the key", || async { std::fs::read_dir(&key_dir).ok()?.next()?.ok() }).await;
    normal_coordinator.stop().await;
    coordinator_without_key_dir.stop().await;
    stream.close().await;
    cluster.stop().await;
}
