//! Coordinator membership: joins, leader transfers and removals, over real connections in one
//! process.

use crate::service::agent::Agent;
use crate::service::cluster::{Cluster, PATIENCE, User, request_id, reserve_address};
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
use yard_coordinator::limits::LOG_KEPT_ENTRIES;
use yard_coordinator::proposer::Leadership;
use yard_coordinator::{Build, Handle, JoinError, JoinOptions, Options, ServeError, Service, join};
use yard_core::command::{Access, Actor, Capability, Command};
use yard_proto::convert::error::Refused;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::internal::member_service_client::MemberServiceClient;
use yard_proto::internal::{
    JoinMemberRequest, JoinMemberResponse, ReadIndexRequest, SecretsRequest,
};
use yard_proto::v1;
use yard_proto::v1::secret_service_client::SecretServiceClient;
use yard_runtime::identity::{Authority, Identity, KeyRequest, Token};
use yard_runtime::tls::{ClientTls, Expect, channel};

/// The highest feature level that this version supports.
const LEVEL: u32 = Build::CURRENT.feature_level_max.0;
/// The error code for a coordinator that is no longer part of the cluster.
const NOT_IN_CLUSTER: &str = "Y3008";

/// A coordinator that joined the test cluster after the founding one.
struct Other {
    root: TempDir,
    address: SocketAddr,
    id: MemberId,
    /// The coordinator's handle and Tokio task. `None` while it is stopped.
    running: Option<(Handle, JoinHandle<Result<(), ServeError>>)>,
}

pub(crate) async fn member_token(admin: &mut User) -> Token {
    let request = v1::CreateMemberTokenRequest { request_id: request_id(), life_ms: 0 };
    let response = admin.cluster.create_member_token(request).await.unwrap().into_inner();
    response.token.unwrap().text.parse().unwrap()
}

fn options(
    data_dir: PathBuf,
    token: &Token,
    cluster_address: String,
    own_address: String,
) -> JoinOptions {
    JoinOptions {
        folder: data_dir,
        token: token.clone(),
        members: vec![cluster_address],
        address: own_address,
        patience: Duration::from_secs(10),
        build: Build::CURRENT,
    }
}

impl Other {
    async fn join(cluster: &Cluster) -> Other {
        Other::join_in(cluster, tempfile::tempdir().unwrap()).await
    }

    async fn join_in(cluster: &Cluster, temp_dir: TempDir) -> Other {
        let address = reserve_address();
        let token = member_token(&mut cluster.admin()).await;
        let data_dir = temp_dir.path().join("member");
        let cluster_address = cluster.address();
        let join_result =
            join(options(data_dir, &token, cluster_address, address.to_string())).await.unwrap();
        assert_eq!(join_result.cluster, cluster.made.cluster);
        let mut coordinator =
            Other { root: temp_dir, address, id: join_result.member, running: None };
        coordinator.start().await;
        coordinator
    }

    fn folder(&self) -> PathBuf {
        self.root.path().join("member")
    }

    async fn start(&mut self) {
        let options = Options::new(self.folder(), self.address);
        let service = Service::start(options, Arc::new(SystemEnv)).await.unwrap();
        let handle = service.handle();
        self.running = Some((handle, tokio::spawn(service.wait())));
    }

    fn handle(&self) -> &Handle {
        let (handle, _) = self.running.as_ref().unwrap();
        handle
    }

    async fn stop(&mut self) {
        let (handle, service_task) = self.running.take().unwrap();
        handle.shutdown();
        timeout(PATIENCE, service_task).await.unwrap().unwrap().unwrap();
    }

    /// Clients for the administrator that connect to this coordinator.
    fn admin(&self, cluster: &Cluster) -> User {
        user_at(self.address, &cluster.made.admin)
    }
}

fn channel_at(address: SocketAddr, identity: &Identity) -> Channel {
    let tls = ClientTls::new(identity).unwrap();
    let expected_peer = Expect::Any(yard_runtime::identity::PrincipalKind::Member);
    channel(&address.to_string(), &tls, expected_peer).unwrap()
}

fn user_at(address: SocketAddr, identity: &Identity) -> User {
    User::new(channel_at(address, identity))
}

/// Calls `probe` until it returns a value. Fails the test after `TEST_TIMEOUT`.
async fn comes<T, F: Future<Output = Option<T>>>(description: &str, probe: impl Fn() -> F) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until there are `count` voters, and no membership change is in progress.
async fn voters(handle: &Handle, count: usize) {
    comes("voters", || async {
        let (_, state) = handle.raft().state();
        let membership = &state.membership;
        (membership.joint.is_none() && membership.voters.len() == count).then_some(())
    })
    .await;
}

/// Starts a cluster led by coordinator 1, and joins coordinators 2 and 3.
async fn three() -> (Cluster, [Other; 2]) {
    let cluster = Cluster::start().await;
    let followers = [Other::join(&cluster).await, Other::join(&cluster).await];
    voters(&cluster.handle, 3).await;
    for follower in &followers {
        assert!(timeout(PATIENCE, follower.handle().ready()).await.unwrap());
    }
    (cluster, followers)
}

fn led_by(handle: &Handle) -> Option<MemberId> {
    match *handle.raft().leadership().borrow() {
        Leadership::Leader { id, .. } => Some(id.member),
        Leadership::Follower { leader } => leader,
    }
}

const JOB: &str = "name: j\nresources: { cpus: 1, memory: 1MiB }\ncommand: \"true\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_from_tokens_to_a_lost_leader() {
    let (cluster, mut followers) = three().await;
    assert_eq!(followers.each_ref().map(|follower| follower.id), [MemberId(2), MemberId(3)]);
    let first_job = cluster.admin().submit(JOB).await.unwrap();
    // A follower accepts a job too, and continues the same sequence of job ids.
    let forwarded_job = followers[1].admin(&cluster).submit(JOB).await.unwrap();
    assert_eq!(forwarded_job.job_id, first_job.job_id + 1);
    // A repeated request takes effect once, even if it is sent to different coordinators.
    let request = v1::SubmitRequest {
        request_id: request_id(),
        spec: JOB.into(),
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
        assert_eq!((member.unreachable.as_str(), member.leaves), ("", false));
        assert!(member.lag_entries.is_some() && member.flush_p99_us.is_some(), "{member:?}");
        assert!(member.certificate_expires_wall_ms.is_some() && !member.version.is_empty());
    }
    assert_eq!(status.leader.map(|leader| leader.member_id), Some(1));

    let follower_clients = followers.each_ref().map(|follower| follower.admin(&cluster));
    cluster.stop().await;
    let [mut second_client, mut third_client] = follower_clients;
    let job_after_failover = comes("a new leader", || {
        let mut second_client = second_client.clone();
        async move { second_client.submit(JOB).await.ok() }
    })
    .await;
    assert_eq!(job_after_failover.job_id, forwarded_job.job_id + 2);
    for id in [first_job.job_id, forwarded_job.job_id, job_after_failover.job_id] {
        assert_eq!(third_client.job(id).await.unwrap().id, id);
    }
    let _ = second_client.job(first_job.job_id).await.unwrap();
    followers[0].stop().await;
    followers[1].stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_can_issue_certificates_and_renew_its_own() {
    let (cluster, followers) = three().await;
    for follower in &followers {
        let mut admin = follower.admin(&cluster);
        let token = admin.join_token().await;
        assert_eq!(token.fingerprint, cluster.made.admin.trust().fingerprint());
        let authority = Authority::load(&follower.folder().join("authority")).unwrap();
        assert_eq!(authority.trust().fingerprint(), token.fingerprint);
        let mode = |path: &Path| {
            use std::os::unix::fs::PermissionsExt;
            std::fs::metadata(path).unwrap().permissions().mode() & 0o777
        };
        assert_eq!(mode(&follower.folder().join("authority")), 0o700);
        assert_eq!(mode(&follower.folder().join("authority/member-ca.key")), 0o600);
        assert!(!follower.folder().join("request.key").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_restarts_and_catches_up() {
    let (cluster, mut followers) = three().await;
    followers[0].stop().await;
    let submit_response = cluster.admin().submit(JOB).await.unwrap();
    followers[0].start().await;
    assert!(timeout(PATIENCE, followers[0].handle().ready()).await.unwrap());
    let job = followers[0].admin(&cluster).job(submit_response.job_id).await.unwrap();
    assert_eq!(job.id, submit_response.job_id);
    let leader_raft = cluster.handle.raft();
    let follower_raft = followers[0].handle().raft();
    let (index, _) = leader_raft.state();
    follower_raft.applied().wait_for(|applied_index| *applied_index >= index).await.unwrap();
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
        let unix = None;
        let grants = vec![];
        let command = Command::Access(Access::AddUser { name, unix, grants });
        raft.propose(Actor::User(PrincipalId(0)), None, &command).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_joins_believes_a_leader_that_the_first_entries_do_not_name() {
    let cluster = Cluster::start().await;
    // More entries than the leader sends in one batch, so that the first batch names only the
    // founding coordinator as a member.
    add_users(&cluster.handle, 0..=700).await;
    let followers = [Other::join(&cluster).await, Other::join(&cluster).await];
    voters(&cluster.handle, 3).await;
    let transfer_request = v1::TransferLeaderRequest { member_id: followers[0].id.0 };
    cluster.admin().cluster.transfer_leader(transfer_request).await.unwrap();
    let joiner = Other::join(&cluster).await;
    let (index, _) = followers[0].handle().raft().state();
    let mut applied_rx = joiner.handle().raft().applied();
    let catch_up = applied_rx.wait_for(|applied_index| *applied_index >= index);
    timeout(PATIENCE, catch_up).await.expect("the joiner catches up").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_comes_late_gets_a_snapshot_and_is_told_of_attempts() {
    let cluster = Cluster::start().await;
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = cluster.admin().submit(JOB).await.unwrap();
    let (desired, _) = stream.desired().await;
    let reports = agent.run(&desired.assignments[0], ExitCause::Exited(3));
    stream.report(&reports).await;
    cluster.admin().wait_for(&job, JobState::Failed).await;
    let raft = cluster.handle.raft();
    // More entries than the log retains before a snapshot.
    add_users(&cluster.handle, 0..=LOG_KEPT_ENTRIES).await;
    let (index, _) = raft.state();
    raft.take_snapshot().await.unwrap();
    comes("the snapshot", || async {
        raft.snapshot().is_some_and(|(snapshot_index, _)| snapshot_index >= index).then_some(())
    })
    .await;
    // Give the leader time to purge the entries that the snapshot covers.
    sleep(Duration::from_millis(100)).await;
    let joiner = Other::join(&cluster).await;
    let joiner_raft = joiner.handle().raft();
    joiner_raft.applied().wait_for(|applied_index| *applied_index >= index).await.unwrap();
    let (_, leader_state) = raft.state();
    let (_, joiner_state) = joiner_raft.state();
    assert_eq!(joiner_state.principals.len(), leader_state.principals.len());
    assert!(joiner_raft.snapshot().is_some(), "the leader has purged the earliest entries");
    add_users(&cluster.handle, 99_999..=99_999).await;
    let (index, leader_state) = raft.state();
    joiner_raft.applied().wait_for(|applied_index| *applied_index >= index).await.unwrap();
    let (_, joiner_state) = joiner_raft.state();
    assert_eq!(joiner_state.principals.len(), leader_state.principals.len());
    // The state no longer records where the job ran, so the joiner needs the attempt journal.
    let list_attempts = async |mut user: User| {
        let request = v1::AttemptsRequest { job_id: job.job_id, ..Default::default() };
        user.jobs.attempts(request).await.ok().map(|response| response.into_inner().attempts)
    };
    let expected_attempts = list_attempts(cluster.admin()).await.unwrap();
    assert_eq!(expected_attempts[0].shares[0].node, "n1");
    comes("the attempt journal", || async {
        list_attempts(joiner.admin(&cluster))
            .await
            .filter(|attempts| *attempts == expected_attempts)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lead_is_handed_over_and_a_member_removed() {
    let (cluster, mut followers) = three().await;
    let [second_coordinator, third_coordinator] = &mut followers;
    let mut admin = cluster.admin();
    let transfer_request = v1::TransferLeaderRequest { member_id: 3 };
    let response = admin.cluster.transfer_leader(transfer_request).await.unwrap().into_inner();
    assert_eq!(response.leader.unwrap().member_id, 3);
    assert_eq!(led_by(&cluster.handle), Some(MemberId(3)));
    // A follower rejects the removal, and names the leader.
    let remove_second = v1::RemoveMemberRequest { member_id: 2 };
    let error = admin.cluster.remove_member(remove_second).await.unwrap_err();
    let leader_address = Refused::read(&error).metadata.get("leader").cloned();
    assert_eq!(leader_address, Some(third_coordinator.address.to_string()));

    let identity = Identity::load(&second_coordinator.folder().join("identity")).unwrap();
    let mut leader_admin = third_coordinator.admin(&cluster);
    // Stop coordinator 2 first, so that none of its requests is in flight when it is removed.
    second_coordinator.stop().await;
    let response = leader_admin.cluster.remove_member(remove_second).await.unwrap().into_inner();
    assert_eq!(response.members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 3]);
    // The follower applies the removal after the leader has replied.
    comes("the removal", || async {
        cluster.handle.raft().state().1.has_left(MemberId(2)).then_some(())
    })
    .await;
    // The removed coordinator's certificate is rejected from now on.
    for address in [third_coordinator.address.to_string(), cluster.address()] {
        let tls = ClientTls::new(&identity).unwrap();
        let expected_peer = Expect::Any(yard_runtime::identity::PrincipalKind::Member);
        let mut client = MemberServiceClient::new(channel(&address, &tls, expected_peer).unwrap());
        let error = client.read_index(ReadIndexRequest {}).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated, "{error:?}");
    }
    // A leader that is asked to remove itself first transfers leadership. The new leader removes
    // it.
    let remove_third = v1::RemoveMemberRequest { member_id: 3 };
    let error = leader_admin.cluster.remove_member(remove_third).await.unwrap_err();
    let new_leader_address = Refused::read(&error).metadata.get("leader").cloned();
    assert_eq!(new_leader_address, Some(cluster.address()), "leadership moved: {error:?}");
    comes("the removal by the new leader", || {
        let mut admin = admin.clone();
        async move { admin.cluster.remove_member(remove_third).await.ok() }
    })
    .await;
    voters(&cluster.handle, 1).await;
    // The last coordinator cannot be removed.
    let remove_last = v1::RemoveMemberRequest { member_id: 1 };
    let error = admin.cluster.remove_member(remove_last).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition, "{error:?}");
    assert!(cluster.admin().submit(JOB).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_removed_if_the_rest_could_not_work() {
    let (cluster, mut followers) = three().await;
    let [second_coordinator, _] = &mut followers;
    second_coordinator.stop().await;
    let mut admin = cluster.admin();
    comes("coordinator 2 to be reported unreachable", || {
        let mut admin = admin.clone();
        async move {
            let status = admin.cluster.status(v1::StatusRequest::default()).await.ok()?;
            let unreachable_reason = &status.get_ref().members[1].unreachable;
            sleep(Duration::from_millis(600)).await;
            (!unreachable_reason.is_empty()).then_some(())
        }
    })
    .await;
    let transfer_request = v1::TransferLeaderRequest { member_id: 2 };
    let error = admin.cluster.transfer_leader(transfer_request).await.unwrap_err();
    assert!(error.message().contains("does not answer"), "{error:?}");
    let remove_healthy = v1::RemoveMemberRequest { member_id: 3 };
    let error = admin.cluster.remove_member(remove_healthy).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("only 1 answer"), "{error:?}");
    // The stopped coordinator can be removed.
    let remove_stopped = v1::RemoveMemberRequest { member_id: 2 };
    admin.cluster.remove_member(remove_stopped).await.unwrap();
    voters(&cluster.handle, 2).await;
}

pub(crate) async fn ask_to_join(
    cluster: &Cluster,
    token: &Token,
    key: &KeyRequest,
    address: &str,
    feature_level_max: u32,
) -> Result<JoinMemberResponse, tonic::Status> {
    let (channel, _) = cluster.stranger();
    let request = JoinMemberRequest {
        request_id: request_id(),
        token_id: token.id.to_u128().to_be_bytes().to_vec().into(),
        token_secret: Some(token.secret.reveal().to_string().into()),
        csr_der: key.der().to_vec().into(),
        address: address.into(),
        version: "test".into(),
        feature_level_max,
    };
    Ok(MemberServiceClient::new(channel).join(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_whose_answer_was_lost_is_asked_again_and_nobody_else_gets_in() {
    let cluster = Cluster::start().await;
    let token = member_token(&mut cluster.admin()).await;
    let key = KeyRequest::new().unwrap();
    let other_key = KeyRequest::new().unwrap();
    for invalid_address in ["", "no port", "http://a:1/x"] {
        let error = ask_to_join(&cluster, &token, &key, invalid_address, LEVEL).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{invalid_address}");
    }
    let first_response = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", LEVEL).await.unwrap();
    let retry_response = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", LEVEL).await.unwrap();
    assert_eq!((first_response.member_id, retry_response.member_id), (2, 2));
    assert_eq!(retry_response.authority_key_pem.len(), 3);
    assert!(!format!("{retry_response:?}").contains("PRIVATE KEY"), "keys are redacted");
    let error = ask_to_join(&cluster, &token, &other_key, "127.0.0.1:2", LEVEL).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
    // A node's join token does not admit a coordinator.
    let node_token = cluster.admin().join_token().await;
    let error =
        ask_to_join(&cluster, &node_token, &other_key, "127.0.0.1:2", LEVEL).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
    // Once the coordinator is removed, its token is no longer valid.
    let remove_request = v1::RemoveMemberRequest { member_id: 2 };
    cluster.admin().cluster.remove_member(remove_request).await.unwrap();
    let error = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", LEVEL).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_of_a_join_outlasts_the_refusal_of_a_former_member() {
    let cluster = Cluster::start().await;
    let temp_dir = tempfile::tempdir().unwrap();
    // An outdated copy has the same CAs, but does not know the token that is created next.
    let outdated_copy = cluster.copy_of_now().await;
    let token = member_token(&mut cluster.admin()).await;
    let data_dir = temp_dir.path().join("member");
    let own_address = reserve_address().to_string();
    let unused_address = reserve_address().to_string();
    let options_for = |addresses: &[&str]| JoinOptions {
        patience: Duration::ZERO,
        members: addresses.iter().map(ToString::to_string).collect(),
        ..options(data_dir.clone(), &token, String::new(), own_address.clone())
    };
    assert!(matches!(join(options_for(&[&unused_address])).await, Err(JoinError::Nobody { .. })));
    // The cluster accepts the join, but the response is lost.
    let key_file = temp_dir.path().join(".member.join/request.key");
    let key = KeyRequest::load(&key_file).unwrap();
    let lost_response = ask_to_join(&cluster, &token, &key, &own_address, LEVEL).await.unwrap();
    let result = join(options_for(&[&outdated_copy.address()])).await;
    assert!(matches!(result, Err(JoinError::Refused(_))), "{result:?}");
    assert!(key_file.exists(), "an earlier try may have been accepted");
    let join_result =
        join(options_for(&[&outdated_copy.address(), &cluster.address()])).await.unwrap();
    assert_eq!(join_result.member, MemberId(lost_response.member_id));

    // The key is deleted only if no coordinator can have accepted it.
    let data_dir = temp_dir.path().join("other");
    let token = member_token(&mut cluster.admin()).await;
    let key_file = temp_dir.path().join(".other.join/request.key");
    let options_for = |addresses: &[&str]| JoinOptions {
        members: addresses.iter().map(ToString::to_string).collect(),
        ..options(data_dir.clone(), &token, String::new(), reserve_address().to_string())
    };
    let result = join(options_for(&[&unused_address, &outdated_copy.address()])).await;
    assert!(matches!(result, Err(JoinError::Refused(_))) && key_file.exists());
    std::fs::remove_dir_all(temp_dir.path().join(".other.join")).unwrap();
    let result = join(options_for(&[&outdated_copy.address()])).await;
    assert!(matches!(result, Err(JoinError::Refused(_))) && !key_file.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_removed_hears_of_it_and_stops() {
    let (cluster, mut followers) = three().await;
    let [_, third_coordinator] = &mut followers;
    let remove_request = v1::RemoveMemberRequest { member_id: 3 };
    cluster.admin().cluster.remove_member(remove_request).await.unwrap();
    let (_, service_task) = third_coordinator.running.take().unwrap();
    let error = timeout(PATIENCE, service_task).await.unwrap().unwrap().unwrap_err();
    assert_eq!(error.code(), Some(yard_common::ErrorCode::NotAMember), "{error:?}");
    assert!(error.is_of_folder(), "a restart cannot help");
    assert!(cluster.admin().submit(JOB).await.is_ok());
    // After a restart, it stops again.
    third_coordinator.start().await;
    let (_, service_task) = third_coordinator.running.take().unwrap();
    timeout(PATIENCE, service_task).await.unwrap().unwrap().unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_another_life_is_no_part_of_this_one() {
    let (cluster, followers) = three().await;
    let identity = Identity::load(&followers[0].folder().join("identity")).unwrap();
    let tls = ClientTls::new(&identity).unwrap();
    let expected_peer = Expect::Any(yard_runtime::identity::PrincipalKind::Member);
    let mut client =
        MemberServiceClient::new(channel(&cluster.address(), &tls, expected_peer).unwrap());
    client.read_index(ReadIndexRequest {}).await.unwrap();
    let other_incarnation: u32 = 7;
    let mut request = tonic::Request::new(ReadIndexRequest {});
    request.metadata_mut().insert(yard_proto::INCARNATION, other_incarnation.into());
    let error = client.read_index(request).await.unwrap_err();
    assert_eq!(Refused::read(&error).reason, NOT_IN_CLUSTER, "{error:?}");
    // A vote request with the wrong incarnation is rejected too, despite its valid certificate.
    let mut request = tonic::Request::new(yard_proto::internal::RaftMessage::default());
    request.metadata_mut().insert(yard_proto::INCARNATION, other_incarnation.into());
    let error = client.vote(request).await.unwrap_err();
    assert_eq!(Refused::read(&error).reason, NOT_IN_CLUSTER, "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_is_complete_or_not_there() {
    let cluster = Cluster::start().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let token = member_token(&mut cluster.admin()).await;
    let data_dir = temp_dir.path().join("member");
    let own_address = reserve_address().to_string();
    // No coordinator is reachable. The key is kept for the next try.
    let unreachable_options = JoinOptions {
        patience: Duration::ZERO,
        ..options(data_dir.clone(), &token, reserve_address().to_string(), own_address.clone())
    };
    assert!(matches!(join(unreachable_options).await, Err(JoinError::Nobody { .. })));
    assert!(!data_dir.exists());
    let key = std::fs::read(temp_dir.path().join(".member.join/request.key")).unwrap();
    assert!(!key.is_empty());
    // The address belongs to another cluster, which never receives the token. The key is kept,
    // because an earlier try may have been accepted.
    let foreign_cluster = Cluster::start().await;
    let foreign_options =
        options(data_dir.clone(), &token, foreign_cluster.address(), own_address.clone());
    let error = join(foreign_options).await.unwrap_err();
    assert!(matches!(error, JoinError::Foreign(_)), "{error:?}");
    assert!(!data_dir.exists());
    assert_eq!(std::fs::read(temp_dir.path().join(".member.join/request.key")).unwrap(), key);

    let valid_options = options(data_dir.clone(), &token, cluster.address(), own_address.clone());
    let join_result = join(valid_options.clone()).await.unwrap();
    assert_eq!(join(valid_options).await.unwrap(), join_result, "a repeated join finds the result");
    assert!(!temp_dir.path().join(".member.join").exists());
    let second_token = member_token(&mut cluster.admin()).await;
    let occupied_error =
        join(options(data_dir, &second_token, cluster.address(), own_address)).await.unwrap_err();
    assert!(matches!(occupied_error, JoinError::AtomicDir(_)), "{occupied_error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_of_secrets_comes_at_once_and_who_cannot_keep_it_opens_them_too() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let set_request = v1::SetSecretRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "hub".into(),
        value: Some(v1::SecretValue { data: "canary".into() }),
    };
    SecretServiceClient::new(admin.channel.clone()).set(set_request).await.unwrap();
    let mut agent = Agent::new(&cluster, "n1").await;
    let capability = Capability { name: "secrets".into(), found: "".into(), lacks: None };
    agent.inventory.capabilities = Some([capability].into());
    let mut stream = agent.connect(&cluster).await;
    stream.welcome().await;
    admin.submit("name: a\ncommand: 'true'\nsecrets: { KEY: hub }\n").await.unwrap();
    let (_, details) = stream.desired().await;

    // A file blocks the key directory. This simulates a coordinator that an earlier version
    // installed, and whose service may not write there.
    let temp_dir = tempfile::tempdir().unwrap();
    std::fs::write(temp_dir.path().join("member-keys"), "").unwrap();
    let mut coordinator_without_key_dir = Other::join_in(&cluster, temp_dir).await;
    let request = SecretsRequest { allocation_id: details[0].allocation_id, ..Default::default() };
    let client =
        AgentServiceClient::new(channel_at(coordinator_without_key_dir.address, &agent.identity));
    let secrets_call = comes("a secret", || {
        let mut client = client.clone();
        async move { client.secrets(request).await.ok() }
    });
    let secrets = secrets_call.await.into_inner().secrets;
    assert_eq!(&secrets[0].value.as_ref().unwrap().data[..], b"canary");

    let mut normal_coordinator = Other::join(&cluster).await;
    let key_dir = normal_coordinator.root.path().join("member-keys");
    comes("the key", || async { std::fs::read_dir(&key_dir).ok()?.next()?.ok() }).await;
    normal_coordinator.stop().await;
    coordinator_without_key_dir.stop().await;
    stream.leave().await;
    cluster.stop().await;
}
