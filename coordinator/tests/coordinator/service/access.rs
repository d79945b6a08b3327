//! Authentication and authorization: tokens, certificates, roles and workspace visibility.

use crate::service::agent::{self, FakeAgent};
use crate::service::cluster::{TEST_TIMEOUT, TestCluster, request_id};
use std::pin::Pin;
use std::task::Poll;
use tokio::time::timeout;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::{Body as _, Service as _, http};
use yard_common::id::PrincipalId;
use yard_proto::convert::error::{ErrorStatus, VALID_FROM_KEY};
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::internal::member_service_client::MemberServiceClient;
use yard_proto::internal::{RaftMessage, RenewRequest};
use yard_proto::v1;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_runtime::identity::KeyWithCsr;

// Error codes, as they appear in `ErrorStatus::reason`. Each has a page in docs/errors.
const PERMISSION_DENIED: &str = "Y2003";
const WRONG_STATE: &str = "Y2004";
const INVALID_TOKEN: &str = "Y2012";
const IDENTITY_REVOKED: &str = "Y2015";

/// The user who administers the test cluster.
const ADMIN_NAME: &str = "ada";
/// In a grant, an empty name stands for all workspaces.
const ALL_WORKSPACES: &str = "";

/// A grant of a role in a workspace, or in [`ALL_WORKSPACES`].
fn grant(workspace: &str, role: v1::Role) -> v1::Grant {
    v1::Grant { workspace: workspace.into(), role: role.into() }
}

#[tokio::test]
async fn each_kind_of_caller_is_limited_to_its_own_services() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let request = v1::GetJobRequest { job_id: 0 };
    let (anonymous_channel, _) = cluster.anonymous_channel();
    let error = JobServiceClient::new(anonymous_channel).get(request).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    let agent_channel = cluster.channel(&agent.identity);
    let error = JobServiceClient::new(agent_channel).get(request).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    let admin = cluster.admin();
    let mut member_client = MemberServiceClient::new(admin.channel.clone());
    let error = member_client.append(RaftMessage::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    assert_eq!(ErrorStatus::from_status(&error).reason, PERMISSION_DENIED);
    cluster.stop().await;
}

#[tokio::test]
async fn workspace_without_a_grant_appears_not_to_exist() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    // `HolderService` is the API for workspaces, pools and queues.
    let mut config_client =
        v1::holder_service_client::HolderServiceClient::new(admin.channel.clone());
    let create_request =
        v1::CreateWorkspaceRequest { request_id: request_id(), workspace: "lab".into() };
    config_client.create_workspace(create_request).await.unwrap();
    let (mut bob, _) = cluster.add_user("bob", vec![grant("lab", v1::Role::User)]).await;
    let hidden_job_id =
        admin.submit("name: secret\nhold: true\ncommand: 'true'\n").await.unwrap().job_id;
    assert_eq!(bob.get_job(hidden_job_id).await.unwrap_err().code(), Code::NotFound);
    let unknown_job_error = bob.get_job(hidden_job_id + 1).await.unwrap_err();
    assert_eq!(unknown_job_error.code(), Code::NotFound);
    let cancel_request =
        v1::CancelRequest { request_id: request_id(), job_id: hidden_job_id, ..Default::default() };
    assert_eq!(bob.jobs.cancel(cancel_request).await.unwrap_err().code(), Code::NotFound);
    let response = bob.jobs.list(v1::ListJobsRequest::default()).await.unwrap().into_inner();
    assert!(response.jobs.is_empty());
    let spec = "name: a\nworkspace: default\ncommand: 'true'\n";
    assert_eq!(bob.submit(spec).await.unwrap_err().code(), Code::NotFound);
    let own_job =
        bob.submit("name: a\nworkspace: lab\nhold: true\ncommand: 'true'\n").await.unwrap();
    assert_eq!(bob.get_job(own_job.job_id).await.unwrap().owner, "bob");
    let error = bob.nodes.drain(v1::DrainRequest::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
    cluster.stop().await;
}

#[tokio::test]
async fn viewer_cannot_submit() {
    let cluster = TestCluster::start().await;
    let (mut eve, _) = cluster.add_user("eve", vec![grant(ALL_WORKSPACES, v1::Role::Viewer)]).await;
    let error = eve.submit("name: a\ncommand: 'true'\n").await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    let response = eve.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap().into_inner();
    assert_eq!(response.user.unwrap().name, "eve");
    cluster.stop().await;
}

#[tokio::test]
async fn token_is_single_use_and_survives_an_invalid_request() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let token = admin.create_join_token().await;
    let bad_name_error = agent::join(&cluster, &token, "no good name!").await.err().unwrap();
    assert_eq!(bad_name_error.code(), Code::InvalidArgument, "{bad_name_error}");
    agent::join(&cluster, &token, "n1").await.unwrap();
    let reuse_error = agent::join(&cluster, &token, "n2").await.err().unwrap();
    assert_eq!(reuse_error.code(), Code::Unauthenticated, "{reuse_error}");
    assert_eq!(ErrorStatus::from_status(&reuse_error).reason, INVALID_TOKEN);
    // An expired token is invalid too. This one has a lifetime of 1 ms, and the submit below
    // advances the cluster's time past it.
    let request = v1::CreateJoinTokenRequest {
        request_id: request_id(),
        pool: "default".into(),
        life_ms: 1,
        ..Default::default()
    };
    let response = admin.nodes.create_join_token(request).await.unwrap().into_inner();
    let short_lived_token = response.token.unwrap().text.parse().unwrap();
    admin.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    let expiry_error = agent::join(&cluster, &short_lived_token, "n4").await.err().unwrap();
    assert_eq!(ErrorStatus::from_status(&expiry_error).reason, INVALID_TOKEN, "{expiry_error}");
    // A login token does not let a node join.
    let login_token = admin.create_login_token(ADMIN_NAME).await;
    let wrong_kind_error = agent::join(&cluster, &login_token, "n3").await.err().unwrap();
    assert_eq!(wrong_kind_error.code(), Code::Unauthenticated, "{wrong_kind_error}");
    cluster.log_in(&login_token).await.unwrap();
    assert_eq!(cluster.log_in(&login_token).await.err().unwrap().code(), Code::Unauthenticated);
    cluster.stop().await;
}

#[tokio::test]
async fn revoking_a_certificate_or_disabling_a_user_takes_effect_immediately() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (mut bob, identity) =
        cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    let revoke_request = v1::RevokeRequest {
        request_id: request_id(),
        serial: identity.certificate_info().serial.clone().into(),
        reason: "lost".into(),
        expires_wall_ms: identity.certificate_info().not_after_wall_ms,
        ..v1::RevokeRequest::default()
    };
    admin.users.revoke(revoke_request).await.unwrap();
    // The revocation also applies to the connection that is already open.
    let error = bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    assert_eq!(ErrorStatus::from_status(&error).reason, IDENTITY_REVOKED);
    let token = admin.create_login_token("bob").await;
    let identity = cluster.log_in(&token).await.unwrap();
    let mut bob = cluster.clients_for(&identity);
    bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    let disable_request =
        v1::DisableUserRequest { request_id: request_id(), user: "bob".into(), disabled: true };
    admin.users.disable(disable_request).await.unwrap();
    let error = bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn revoking_a_user_invalidates_all_earlier_certificates() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (mut bob, _) = cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    let revoke_request = |name: &str| v1::RevokeRequest {
        request_id: request_id(),
        user: name.into(),
        ..v1::RevokeRequest::default()
    };
    let unused_token = admin.create_login_token("bob").await;
    admin.users.revoke(revoke_request("bob")).await.unwrap();
    // The revocation applies to the open connection, which cannot renew the certificate either.
    let error = bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
    assert_eq!(ErrorStatus::from_status(&error).reason, IDENTITY_REVOKED, "{error}");
    let key_with_csr = KeyWithCsr::new().unwrap();
    let renew_request = v1::RenewCertificateRequest { csr_der: key_with_csr.der().to_vec().into() };
    assert_eq!(bob.users.renew_certificate(renew_request).await.unwrap_err().code(), error.code());
    assert!(cluster.log_in(&unused_token).await.is_err(), "unused tokens are revoked too");
    // A new certificate works immediately, even within the same second, until the next revocation.
    for _ in 0..2 {
        let identity = cluster.log_in(&admin.create_login_token("bob").await).await.unwrap();
        bob = cluster.clients_for(&identity);
        bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
        admin.users.revoke(revoke_request("bob")).await.unwrap();
        let error = bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
        assert_eq!(ErrorStatus::from_status(&error).reason, IDENTITY_REVOKED, "{error}");
    }
    let identity = cluster.log_in(&admin.create_login_token("bob").await).await.unwrap();
    bob = cluster.clients_for(&identity);
    // Enabling a disabled user again does not restore the old certificate.
    for is_disabled in [true, false] {
        let request_id = request_id();
        let user = "bob".to_string();
        let request = v1::DisableUserRequest { request_id, user, disabled: is_disabled };
        admin.users.disable(request).await.unwrap();
        let error = bob.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
        assert_eq!(
            ErrorStatus::from_status(&error).reason,
            IDENTITY_REVOKED,
            "disabled: {is_disabled}, {error}"
        );
    }
    let error = admin.users.revoke(revoke_request(ADMIN_NAME)).await.unwrap_err();
    assert_eq!(
        ErrorStatus::from_status(&error).reason,
        WRONG_STATE,
        "users cannot revoke themselves: {error}"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn certificate_dated_after_a_revocation_cutoff_in_the_future_is_accepted() {
    let cluster = TestCluster::start().await;
    cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    let mut admin = cluster.admin();
    // Each revocation advances the cutoff time before which bob's certificates are invalid. Revoke
    // until the cutoff is in the future, as it would be if a leader's clock had run ahead.
    for _ in 0..30 {
        let request_id = request_id();
        let user = "bob".into();
        let request = v1::RevokeRequest { request_id, user, ..v1::RevokeRequest::default() };
        admin.users.revoke(request).await.unwrap();
    }
    let bob_id = PrincipalId(1);
    // The certificate is dated now, or at `valid_from_wall_ms_min` if that is later.
    let bob_with_new_certificate = |valid_from_wall_ms_min| {
        cluster.clients_for(&cluster.issue_certificate(bob_id, valid_from_wall_ms_min))
    };
    let no_minimum = 0;
    let error = bob_with_new_certificate(no_minimum)
        .users
        .who_am_i(v1::WhoAmIRequest {})
        .await
        .unwrap_err();
    // The error reports the earliest start of validity that the cluster accepts.
    let valid_from_wall_ms =
        ErrorStatus::from_status(&error).metadata[VALID_FROM_KEY].parse().unwrap();
    bob_with_new_certificate(valid_from_wall_ms)
        .users
        .who_am_i(v1::WhoAmIRequest {})
        .await
        .unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn token_can_be_retried_only_with_the_same_key() {
    let cluster = TestCluster::start().await;
    cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    let token = cluster.admin().create_login_token("bob").await;
    let key = KeyWithCsr::new().unwrap();
    let shared_request_id = request_id();
    cluster.log_in_with_key(&token, &key, shared_request_id.clone()).await.unwrap();
    // A retry with the same key succeeds, because the first response may have been lost.
    cluster.log_in_with_key(&token, &key, shared_request_id.clone()).await.unwrap();
    let other_key = KeyWithCsr::new().unwrap();
    let error = cluster.log_in_with_key(&token, &other_key, shared_request_id).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");

    let token = cluster.admin().create_join_token().await;
    let shared_request_id = request_id();
    let join_with_key =
        |key| agent::join_with_key(&cluster, &token, "n1", (key, shared_request_id.clone()));
    let temp_dir = tempfile::tempdir().unwrap();
    let key_file = temp_dir.path().join("key");
    key.save(&key_file).unwrap();
    let node = join_with_key(key).await.unwrap().node;
    assert_eq!(join_with_key(KeyWithCsr::load(&key_file).unwrap()).await.unwrap().node, node);
    let error = join_with_key(KeyWithCsr::new().unwrap()).await.err().unwrap();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn coordinator_that_has_not_caught_up_returns_only_retryable_errors() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let cluster = cluster.restart_without_log().await;
    let mut admin = cluster.admin();
    let error = admin.users.who_am_i(v1::WhoAmIRequest {}).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    assert!(ErrorStatus::from_status(&error).retry_after_ms.is_some(), "{error}");
    let mut agent_client = AgentServiceClient::new(cluster.channel(&agent.identity));
    let error = agent_client.renew(RenewRequest::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    let (anonymous_channel, _) = cluster.anonymous_channel();
    assert_eq!(http_get(anonymous_channel.clone(), "/healthz").await, (200, "ok\n".into()));
    let (readiness_status, _) = http_get(anonymous_channel, "/readyz").await;
    assert_eq!(readiness_status, 503);
    let (metrics_status, _) = http_get(admin.channel, "/metrics").await;
    assert_eq!(metrics_status, 503);
    cluster.stop().await;
}

#[tokio::test]
async fn health_probes_and_metrics_are_served_on_the_api_port() {
    let cluster = TestCluster::start().await;
    let (anonymous_channel, _) = cluster.anonymous_channel();
    assert_eq!(http_get(anonymous_channel.clone(), "/healthz").await, (200, "ok\n".into()));
    assert_eq!(http_get(anonymous_channel.clone(), "/readyz").await, (200, "ready\n".into()));
    let (anonymous_status, _) = http_get(anonymous_channel, "/metrics").await;
    assert_eq!(anonymous_status, 403);
    let (status, text) = http_get(cluster.admin().channel, "/metrics").await;
    assert_eq!(status, 200);
    assert!(text.contains("yard_leads 1") && text.ends_with("# EOF\n"), "{text}");
    for line in ["yard_nodes{state=\"lost\"} 0", "yard_gpus{state=\"bad\"} 0"] {
        assert!(text.contains(line), "{line}: {text}");
    }
    // Without the deprecated metrics, the output follows the rules of `promtool check metrics` on
    // help texts, reserved suffixes and base units.
    let (_, text) = http_get(cluster.admin().channel, "/metrics?deprecated=false").await;
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    for name in samples.filter_map(|line| line.split(['{', ' ']).next()) {
        assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help");
        let has_reserved_suffix =
            ["_sum", "_count", "_bucket"].iter().any(|suffix| name.ends_with(suffix));
        assert!(
            !has_reserved_suffix && !name.contains("micro") && !name.contains("milli"),
            "{name}"
        );
    }
    cluster.stop().await;
}

/// Sends an HTTP GET request, and returns the response's status code and body.
async fn http_get(mut channel: tonic::transport::Channel, path: &str) -> (u16, String) {
    let request = http::Request::builder().uri(path).body(Body::empty()).unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let response = channel.call(request).await.unwrap();
    let status = response.status().as_u16();
    let mut body = response.into_body();
    let mut body_bytes = Vec::new();
    while let Some(frame) = std::future::poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
        Poll::Ready(frame) => Poll::Ready(frame),
        Poll::Pending => Poll::Pending,
    })
    .await
    {
        if let Ok(data) = frame.unwrap().into_data() {
            body_bytes.extend_from_slice(&data);
        }
    }
    (status, String::from_utf8(body_bytes).unwrap())
}

#[tokio::test]
async fn every_response_carries_the_cluster_incarnation() {
    let cluster = TestCluster::start().await;
    let (mut bob, _) = cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    let incarnation_header = |metadata: &tonic::metadata::MetadataMap| {
        metadata
            .get(yard_proto::INCARNATION_HEADER)
            .map(|value| value.to_str().unwrap().to_string())
    };
    let response = bob.cluster.status(v1::StatusRequest::default()).await.unwrap();
    assert_eq!(incarnation_header(response.metadata()).as_deref(), Some("1"));
    // Errors carry it too, whether from the permission check, a handler or authentication.
    let permission_error = bob.nodes.drain(v1::DrainRequest::default()).await.unwrap_err();
    let handler_error = bob.jobs.get(v1::GetJobRequest::default()).await.unwrap_err();
    let (channel, _) = cluster.anonymous_channel();
    let mut anonymous_client = v1::cluster_service_client::ClusterServiceClient::new(channel);
    let authentication_error =
        anonymous_client.status(v1::StatusRequest::default()).await.unwrap_err();
    assert_eq!(authentication_error.code(), Code::Unauthenticated);
    for error in [permission_error, handler_error, authentication_error] {
        assert_eq!(incarnation_header(error.metadata()).as_deref(), Some("1"), "{error:?}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn agent_can_request_maintenance_only_for_its_own_node() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let _other_agent = FakeAgent::join_and_keep_alive(&cluster, "n2").await;
    let mut agent_client =
        v1::node_service_client::NodeServiceClient::new(cluster.channel(&agent.identity));
    // `for_ms` is the duration of the maintenance window, `back` announces that the agent has
    // returned, and `goes_down` that the node will shut down.
    let maintenance_request = |node: &str| v1::MaintenanceRequest {
        request_id: request_id(),
        node: node.into(),
        for_ms: 60_000,
        back: false,
        goes_down: false,
    };
    agent_client.maintenance(maintenance_request("n1")).await.unwrap();
    let get_request = |node: &str| v1::GetNodeRequest { node: node.into() };
    let node = admin.nodes.get(get_request("n1")).await.unwrap().into_inner().node.unwrap();
    assert!(node.maintenance_until_cluster_ms.is_some_and(|until_ms| until_ms > 0), "{node:?}");
    // A request cannot both announce the agent's return and set a duration.
    let contradictory_request = v1::MaintenanceRequest { back: true, ..maintenance_request("n1") };
    let error = agent_client.maintenance(contradictory_request).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    let return_request =
        v1::MaintenanceRequest { back: true, for_ms: 0, ..maintenance_request("n1") };
    agent_client.maintenance(return_request).await.unwrap();
    let node = admin.nodes.get(get_request("n1")).await.unwrap().into_inner().node.unwrap();
    assert_eq!((node.maintenance_until_cluster_ms, node.conditions.len()), (None, 0), "{node:?}");
    // `n2` exists and `n3` does not, but an agent gets the same error for both.
    for other_node in ["n2", "n3"] {
        let error = agent_client.maintenance(maintenance_request(other_node)).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    }
    let error = agent_client.drain(v1::DrainRequest::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    // Users may request maintenance for any node, but they need at least the operator role.
    admin.nodes.maintenance(maintenance_request("n2")).await.unwrap();
    let (mut bob, _) = cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    let error = bob.nodes.maintenance(maintenance_request("n1")).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn owner_filter_does_not_reveal_which_users_exist() {
    let cluster = TestCluster::start().await;
    let (mut bob, _) = cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    bob.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    for (owner, job_count) in [("bob", 1), (ADMIN_NAME, 0), ("nobody", 0)] {
        let list_request = v1::ListJobsRequest { owner: owner.into(), ..Default::default() };
        let response = bob.jobs.list(list_request).await.unwrap().into_inner();
        assert_eq!(response.jobs.len(), job_count, "{owner}");
        let usage_request = v1::UsageRequest { owner: owner.into(), ..Default::default() };
        bob.cluster.usage(usage_request).await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test]
async fn explanation_hides_jobs_of_other_workspaces() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut config_client =
        v1::holder_service_client::HolderServiceClient::new(admin.channel.clone());
    let create_request =
        v1::CreateWorkspaceRequest { request_id: request_id(), workspace: "lab".into() };
    config_client.create_workspace(create_request).await.unwrap();
    let (mut bob, _) = cluster.add_user("bob", vec![grant("lab", v1::Role::User)]).await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let running_spec = "name: secret\nresources: { cpus: 4 }\ncommand: 'true'\n";
    let hidden_job_id = admin.submit(running_spec).await.unwrap().job_id;
    stream.wait_for_assignments().await;
    let waiting_spec = "name: mine\nworkspace: lab\nresources: { cpus: 4 }\ncommand: 'true'\n";
    let job_id = bob.submit(waiting_spec).await.unwrap().job_id;
    let request = v1::ExplainRequest { job_id, task_index: None };
    let constraints_of = |response: v1::ExplainResponse| response.explanation.unwrap().constraints;
    let find_blocking_jobs = |constraints: &[v1::Constraint]| {
        constraints.iter().find_map(|constraint| match &constraint.what {
            // `HeldBy` lists the jobs that occupy the needed resources.
            Some(v1::constraint::What::HeldBy(blocking_jobs)) => Some(blocking_jobs.clone()),
            _ => None,
        })
    };
    let bobs_constraints = constraints_of(bob.jobs.explain(request).await.unwrap().into_inner());
    let blocking_jobs = find_blocking_jobs(&bobs_constraints).unwrap();
    let visible_job_count = blocking_jobs.holders.len();
    let hidden_job_count = blocking_jobs.hidden.unwrap().jobs;
    assert_eq!((visible_job_count, hidden_job_count), (0, 1), "{blocking_jobs:?}");
    let texts: Vec<&str> =
        bobs_constraints.iter().map(|constraint| constraint.text.as_str()).collect();
    assert!(texts.iter().any(|text| text.contains("1 job that you may not see")), "{texts:?}");
    assert!(texts.contains(&"the job is next in queue default"), "{texts:?}");
    let admins_constraints =
        constraints_of(admin.jobs.explain(request).await.unwrap().into_inner());
    assert_eq!(find_blocking_jobs(&admins_constraints).unwrap().holders[0].job_id, hidden_job_id);
    cluster.stop().await;
}

#[tokio::test]
async fn open_streams_fail_when_their_user_is_disabled() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (mut bob, _) = cluster.add_user("bob", vec![grant(ALL_WORKSPACES, v1::Role::User)]).await;
    let job = bob.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    let request = v1::WatchJobsRequest { job_ids: vec![job.job_id], ..Default::default() };
    let mut watch = bob.jobs.watch(request).await.unwrap().into_inner();
    let request = v1::EventsRequest { from_index: 0, kinds: Vec::new() };
    let mut events = bob.cluster.events(request).await.unwrap().into_inner();
    let disable_request =
        v1::DisableUserRequest { request_id: request_id(), user: "bob".into(), disabled: true };
    admin.users.disable(disable_request).await.unwrap();
    for stream in [&mut watch, &mut events] {
        let stream_error = async {
            loop {
                match stream.message().await {
                    Ok(message) => assert!(message.is_some(), "the stream closed without an error"),
                    Err(status) => return status,
                }
            }
        };
        let status = timeout(TEST_TIMEOUT, stream_error).await.expect("the stream fails");
        assert_eq!(status.code(), Code::Unauthenticated, "{status}");
    }
    cluster.stop().await;
}
