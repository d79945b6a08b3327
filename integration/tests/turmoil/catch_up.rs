//! A coordinator that has restarted, or lags behind, refuses no valid request.

use super::agent::inventory;
use super::faults::FaultEvent;
use super::initial_cluster::{
    InitialCluster, NODE_COUNT, coordinator_address, coordinator_host, node_host,
};
use super::net::{self, Connections};
use super::run::{run_schedule, start_coordinators};
use super::shared_state::SharedState;
use bytes::Bytes;
use std::prelude::v1::test;
use std::time::Duration;
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Status};
use yard_common::id::{NodeId, PoolId, PrincipalId, RequestId, TokenId};
use yard_coordinator::env::Crash;
use yard_core::command::{AccessCommand, Actor, Command, NodeCommand, TokenScope};
use yard_proto::internal::RenewRequest;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::v1;
use yard_proto::v1::holder_service_client::HolderServiceClient;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::user_service_client::UserServiceClient;
use yard_runtime::identity::{Identity, Principal, PrincipalKind};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel_over};

const LEADER: u64 = 1;
const FOLLOWER: u64 = 3;
const ADMIN: PrincipalId = PrincipalId(0);
/// The id of the first user that a test adds.
const NEW_USER: PrincipalId = PrincipalId(1);
/// How long the follower stays behind after a call to it has begun.
const LAG: Duration = Duration::from_millis(200);

/// The followers still forward writes to the former leader. A client panics on any final error that
/// is not an answer of the state machine.
#[test]
fn leaders_that_restart_before_an_election_refuse_nothing() {
    let restart = |round: u64| {
        let at_ms = round * 1_500;
        [(at_ms, FaultEvent::KillLeader(Crash::Process)), (at_ms + 1, FaultEvent::RestartStopped)]
    };
    let seed = 9;
    let result = run_schedule(seed, (1..=6).flat_map(restart).collect(), |_| ());
    assert_eq!(result.leader_kills_at_ms.len(), 6, "every kill found a leader");
}

#[test]
fn lagging_follower_admits_a_user_that_was_just_added() {
    run_script(async |script| {
        lag_behind();
        script.add_user().await;
        let mut jobs = JobServiceClient::new(script.connect(Principal::User(NEW_USER), FOLLOWER));
        with_catch_up(jobs.submit(submit_request("default"))).await.unwrap();
    });
}

#[test]
fn lagging_follower_admits_a_node_that_has_just_joined() {
    run_script(async |script| {
        lag_behind();
        let token = TokenId::from_u128(99);
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(PoolId(0));
        let add = AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        script.commit(Actor::User(ADMIN), 1, Command::Access(add)).await;
        let name = node_host(NODE_COUNT);
        let join =
            NodeCommand::Join { token, secret_sha256, name, inventory: inventory(NODE_COUNT) };
        script.commit(Actor::TokenBearer, 2, Command::Node(join)).await;
        let channel = script.connect(Principal::Node(NodeId(NODE_COUNT)), FOLLOWER);
        let mut agent = AgentServiceClient::new(channel);
        // Only a call that has reached its handler fails for its empty request.
        let error = with_catch_up(agent.renew(RenewRequest::default())).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    });
}

#[test]
fn lagging_follower_accepts_a_job_for_a_queue_that_was_just_recreated() {
    run_script(async |script| {
        let mut queues = HolderServiceClient::new(script.connect(Principal::User(ADMIN), LEADER));
        let create = |number| v1::CreateQueueRequest {
            request_id: request_id(number),
            queue: "q".into(),
            settings: None,
        };
        queues.create_queue(create(1)).await.unwrap();
        sleep(LAG).await;
        lag_behind();
        let remove = v1::RemoveQueueRequest { request_id: request_id(2), queue: "q".into() };
        queues.remove_queue(remove).await.unwrap();
        queues.create_queue(create(3)).await.unwrap();
        let mut jobs = JobServiceClient::new(script.connect(Principal::User(ADMIN), FOLLOWER));
        let error = with_catch_up(jobs.submit(submit_request("q"))).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        jobs.submit(submit_request("q")).await.unwrap();
    });
}

#[test]
fn follower_without_a_leader_serves_known_callers_and_denies_no_unknown_one() {
    run_script(async |script| {
        let mut unknown_user =
            UserServiceClient::new(script.connect(Principal::User(NEW_USER), FOLLOWER));
        let error = unknown_user.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated, "{error}");
        lag_behind();
        let error = unknown_user.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        let channel = script.connect(Principal::User(ADMIN), FOLLOWER);
        let mut cluster = v1::cluster_service_client::ClusterServiceClient::new(channel);
        cluster.status(v1::StatusRequest { brief: true }).await.unwrap();
        let channel = script.connect(Principal::Node(NodeId(0)), FOLLOWER);
        let error = AgentServiceClient::new(channel).renew(RenewRequest::default()).await;
        assert_eq!(error.unwrap_err().code(), Code::InvalidArgument);
    });
}

/// The cluster, as a test's client sees it.
struct Script {
    cluster: InitialCluster,
    shared: SharedState,
}

impl Script {
    fn connect(&self, principal: Principal, member: u64) -> Channel {
        let identity: Identity = self.cluster.identity_of(principal);
        let connections = Connections::new(self.shared.trace.clone());
        let dial = move |host, port| net::dial(host, port, connections.clone());
        let tls = ClientTls::new(&identity).unwrap();
        let expected_server = ExpectedServer::Any(PrincipalKind::Member);
        channel_over(&coordinator_address(member), &tls, expected_server, dial).unwrap()
    }

    async fn commit(&self, actor: Actor, request_number: u128, command: Command) {
        let leader = self.shared.running_coordinators()[&LEADER].raft();
        let request_id = Some(RequestId::from_u128(request_number));
        leader.propose(actor, request_id, &command).await.unwrap().unwrap();
    }

    async fn add_user(&self) {
        let request = v1::AddUserRequest {
            request_id: request_id(1),
            user: "bea".into(),
            unix_login: String::new(),
            grants: vec![v1::Grant { workspace: String::new(), role: v1::Role::User.into() }],
        };
        let mut users = UserServiceClient::new(self.connect(Principal::User(ADMIN), LEADER));
        users.add(request).await.unwrap();
    }
}

/// Runs `test` as the only client, once all coordinators have caught up.
fn run_script(test: impl AsyncFnOnce(&Script) + 'static) {
    let seed = 1;
    let script = Script { cluster: InitialCluster::new(seed), shared: SharedState::default() };
    let (mut sim, _) = start_coordinators(seed, &script.cluster, &script.shared);
    sim.client("c0", async move {
        while !script.shared.is_cluster_formed() {
            sleep(Duration::from_millis(10)).await;
        }
        for handle in script.shared.running_coordinators().values() {
            assert!(handle.wait_until_ready().await);
        }
        test(&script).await;
        Ok(())
    });
    sim.run().unwrap();
}

/// Holds all messages between the leader and the follower.
fn lag_behind() {
    turmoil::hold(coordinator_host(LEADER), coordinator_host(FOLLOWER));
}

/// Makes a call to the lagging follower, and lets that follower catch up after [`LAG`].
async fn with_catch_up<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let release = async {
        sleep(LAG).await;
        turmoil::release(coordinator_host(LEADER), coordinator_host(FOLLOWER));
    };
    tokio::join!(call, release).0
}

fn request_id(number: u128) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

fn submit_request(queue: &str) -> v1::SubmitRequest {
    v1::SubmitRequest {
        request_id: request_id(100),
        spec: format!("name: j\nqueue: {queue}\ncommand: 'true'\n"),
        submit_dir: "/srv".into(),
        ..Default::default()
    }
}
