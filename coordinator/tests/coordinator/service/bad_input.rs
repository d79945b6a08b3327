//! Invalid, oversized and repeated requests: each gets a clear status, and does no harm. Also tests
//! the pagination of job lists.

use crate::service::cluster::{TEST_TIMEOUT, TestCluster, request_id};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{Service as _, http};
use tonic::transport::Channel;
use tonic::{Code, Status};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;
use yard_proto::v1::holder_service_client::HolderServiceClient;

#[tokio::test]
async fn all_problems_of_a_job_file_are_reported_together() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let spec = "name: 'a b'\ncommnd: x\nresources: { gpus: many }\nnodes: -1\n";
    let error = admin.submit(spec).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    let problems = ErrorStatus::from_status(&error).problems.unwrap().problems;
    let fields: Vec<&str> = problems.iter().map(|problem| problem.field.as_str()).collect();
    for field in ["name", "commnd", "nodes"] {
        assert!(fields.contains(&field), "{field} is not among {fields:?}");
    }
    let misspelling_problem = problems.iter().find(|problem| problem.field == "commnd").unwrap();
    let suggested_field = misspelling_problem.nearest.as_str();
    assert_eq!((suggested_field, misspelling_problem.line), ("command", 2));

    let error = admin.submit("name: a\nqueue: nihgt\npool: x\ncommand: x\n").await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    let problems = ErrorStatus::from_status(&error).problems.unwrap().problems;
    assert_eq!(problems.len(), 2, "both names are unknown: {problems:?}");

    let response = admin.jobs.list(v1::ListJobsRequest::default()).await.unwrap().into_inner();
    assert!(response.jobs.is_empty(), "nothing was submitted");
    cluster.stop().await;
}

#[tokio::test]
async fn oversized_or_deeply_nested_job_file_is_rejected() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let oversized_spec = format!("name: a\ncommand: x\nenv: {{ A: '{}' }}\n", "x".repeat(3 << 20));
    let error = admin.submit(&oversized_spec).await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange, "{error}");
    let nested_spec =
        format!("name: a\ncommand: x\nenv: {}{}\n", "[".repeat(10_000), "]".repeat(10_000));
    let error = admin.submit(&nested_spec).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    admin.submit("name: a\nhold: true\ncommand: x\n").await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn unknown_or_malformed_ids_are_reported() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    assert_eq!(admin.get_job(77).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(admin.get_job(u64::MAX).await.unwrap_err().code(), Code::NotFound);
    let cancel_request = v1::CancelRequest { job_id: 1, ..Default::default() };
    let error = admin.jobs.cancel(cancel_request).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound, "{error}");
    // The request id is too short.
    let hold_request =
        v1::HoldRequest { request_id: vec![1, 2].into(), job_id: 1, reason: String::new() };
    let error = admin.jobs.hold(hold_request).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    let get_request = v1::GetNodeRequest { node: "nowhere".into() };
    assert_eq!(admin.nodes.get(get_request).await.unwrap_err().code(), Code::NotFound);
    // `after_key` must be a pagination cursor from an earlier response.
    let page = v1::Page { after_key: "nonsense".into(), ..Default::default() };
    let list_request = v1::ListJobsRequest { page: Some(page), ..Default::default() };
    assert_eq!(admin.jobs.list(list_request).await.unwrap_err().code(), Code::InvalidArgument);
    let after_key = usize::MAX.to_string();
    let page = Some(v1::Page { after_key, ..Default::default() });
    // `HolderService` manages queues, pools and workspaces. Its `list_limits` lists quotas.
    let mut config_client = HolderServiceClient::new(admin.channel.clone());
    let limits_response = config_client.list_limits(v1::ListLimitsRequest { page }).await.unwrap();
    assert!(limits_response.into_inner().limits.is_empty(), "a page after the end is empty");
    let watch_request =
        v1::WatchJobsRequest { from_index: 1, job_ids: vec![9], ..Default::default() };
    assert_eq!(admin.jobs.watch(watch_request).await.unwrap_err().code(), Code::NotFound);
    cluster.stop().await;
}

#[tokio::test]
async fn retried_submit_creates_one_job() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let request = v1::SubmitRequest {
        request_id: request_id(),
        spec: "name: a\nhold: true\ncommand: x\n".into(),
        ..Default::default()
    };
    let first_response = admin.jobs.submit(request.clone()).await.unwrap().into_inner();
    let retry_response = admin.jobs.submit(request.clone()).await.unwrap().into_inner();
    assert_eq!(first_response.job_id, retry_response.job_id);
    let conflicting_request = v1::SubmitRequest { spec: "name: b\ncommand: x\n".into(), ..request };
    let error = admin.jobs.submit(conflicting_request).await.unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn pagination_lists_each_job_exactly_once() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    for number in 0..7 {
        admin.submit(&format!("name: j{number}\nhold: true\ncommand: x\n")).await.unwrap();
    }
    for newest_first in [false, true] {
        let mut job_ids = Vec::new();
        let mut page = v1::Page { size: 3, ..Default::default() };
        loop {
            let request = v1::ListJobsRequest {
                page: Some(page.clone()),
                newest_first,
                ..Default::default()
            };
            let response = admin.jobs.list(request).await.unwrap().into_inner();
            job_ids.extend(response.jobs.iter().map(|job| job.id));
            let page_info = response.page.unwrap();
            if page_info.next_key.is_empty() {
                break;
            }
            page.after_key = page_info.next_key;
            page.applied_index = page_info.applied_index;
        }
        if newest_first {
            job_ids.reverse();
        }
        assert_eq!(job_ids, (0..7).collect::<Vec<u64>>());
    }
    cluster.stop().await;
}

#[tokio::test]
async fn retried_submit_and_replace_take_effect_once_despite_relative_times() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    // `not_before` is relative to the submission. A later retry must still count as the same
    // request.
    let request = v1::SubmitRequest {
        request_id: request_id(),
        spec: "name: a\nnot_before: '+2h'\ncommand: x\n".into(),
        ..Default::default()
    };
    let first_response = admin.jobs.submit(request.clone()).await.unwrap().into_inner();
    let not_before_cluster_ms =
        admin.get_job(first_response.job_id).await.unwrap().not_before_cluster_ms;
    let retry_response = admin.jobs.submit(request.clone()).await.unwrap().into_inner();
    assert_eq!(
        (first_response.job_id, &first_response.canonical_spec),
        (retry_response.job_id, &retry_response.canonical_spec)
    );
    assert!(retry_response.applied_index >= first_response.applied_index);
    assert_eq!(
        admin.get_job(first_response.job_id).await.unwrap().not_before_cluster_ms,
        not_before_cluster_ms
    );
    let conflicting_request = v1::SubmitRequest {
        spec: "name: a\nnot_before: '+3h'\ncommand: x\n".into(),
        ..request.clone()
    };
    let error = admin.jobs.submit(conflicting_request).await.unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    // Request ids are scoped to their user.
    let grants = vec![v1::Grant { workspace: String::new(), role: v1::Role::User.into() }];
    let (mut bob, _) = cluster.add_user("bob", grants).await;
    let bobs_response = bob.jobs.submit(request).await.unwrap().into_inner();
    assert_ne!(bobs_response.job_id, first_response.job_id);

    let replace_request = v1::ReplaceRequest {
        job_id: first_response.job_id,
        revision: 0,
        new: Some(v1::SubmitRequest {
            request_id: request_id(),
            spec: "name: b\nnot_before: '+4h'\ncommand: x\n".into(),
            ..Default::default()
        }),
    };
    let replace_response = admin.jobs.replace(replace_request.clone()).await.unwrap().into_inner();
    let retry_response = admin.jobs.replace(replace_request.clone()).await.unwrap().into_inner();
    assert_eq!(
        (replace_response.job_id, retry_response.job_id),
        (first_response.job_id, first_response.job_id)
    );
    assert_eq!(admin.get_job(first_response.job_id).await.unwrap().revision, 1);
    // With a new request id, the replacement is no longer a retry. It is rejected, because it names
    // an outdated revision of the job.
    let mut stale_request = replace_request;
    stale_request.new.as_mut().unwrap().request_id = request_id();
    let error = admin.jobs.replace(stale_request).await.unwrap_err();
    assert_eq!(error.code(), Code::Aborted, "{error}");
    cluster.stop().await;
}

/// Starts a gRPC call whose body begins with `body_prefix` and never ends. Returns the status with
/// which the coordinator rejects it.
pub(crate) async fn send_unfinished_request(
    mut channel: Channel,
    path: &str,
    body_prefix: Vec<u8>,
) -> Status {
    let (body_tx, body_rx) = tokio::sync::mpsc::channel(1);
    body_tx.send(bytes::Bytes::from(body_prefix)).await.unwrap();
    let request = http::Request::builder()
        .method("POST")
        .uri(path)
        .header("content-type", "application/grpc")
        .body(Body::new(ChannelBody(body_rx)))
        .unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let response = timeout(TEST_TIMEOUT, channel.call(request)).await.expect("an answer").unwrap();
    drop(body_tx);
    Status::from_header_map(response.headers()).unwrap()
}

/// A request body that stays open as long as its channel's sender exists.
struct ChannelBody(tokio::sync::mpsc::Receiver<bytes::Bytes>);

impl http_body::Body for ChannelBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<bytes::Bytes>, Status>>> {
        self.0.poll_recv(cx).map(|received| received.map(|data| Ok(http_body::Frame::data(data))))
    }
}

#[tokio::test]
async fn anonymous_callers_are_limited_in_message_size_and_concurrent_calls() {
    let cluster = TestCluster::start().await;
    let (anonymous_channel, _) = cluster.anonymous_channel();
    let agent_join_path = "/yard.internal.v1.AgentService/Join";
    let member_join_path = "/yard.internal.v1.MemberService/Join";
    // A gRPC frame header, which announces an uncompressed message of 4 MiB. The call is rejected
    // before any byte of the message arrives.
    let mut oversized_header = vec![0];
    oversized_header.extend((4u32 << 20).to_be_bytes());
    for path in [agent_join_path, member_join_path, "/yard.v1.UserService/Login"] {
        let error =
            send_unfinished_request(anonymous_channel.clone(), path, oversized_header.clone())
                .await;
        assert_eq!(error.code(), Code::OutOfRange, "{path}: {error}");
    }
    // Each call sends only its first byte. Two calls hang, and the third exceeds this connection's
    // limit on concurrent calls.
    let calls: Vec<_> = (0..3)
        .map(|_| {
            Box::pin(send_unfinished_request(anonymous_channel.clone(), agent_join_path, vec![0]))
        })
        .collect();
    let (error, _, _hanging_calls) = futures_util::future::select_all(calls).await;
    assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    // Other connections are not affected.
    let (other_channel, _) = cluster.anonymous_channel();
    let error = send_unfinished_request(other_channel, agent_join_path, oversized_header).await;
    assert_eq!(error.code(), Code::OutOfRange, "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn retried_request_creates_one_token() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let join_token_request = v1::CreateJoinTokenRequest {
        request_id: request_id(),
        pool: "default".into(),
        ..Default::default()
    };
    let first_response =
        admin.nodes.create_join_token(join_token_request.clone()).await.unwrap().into_inner();
    let retry_response =
        admin.nodes.create_join_token(join_token_request.clone()).await.unwrap().into_inner();
    let token_text = |secret: &Option<v1::Secret>| secret.as_ref().unwrap().text.clone();
    assert_eq!(
        (&first_response.token_id, token_text(&first_response.token)),
        (&retry_response.token_id, token_text(&retry_response.token))
    );
    let token = token_text(&first_response.token).parse().unwrap();
    crate::service::agent::join(&cluster, &token, "n1").await.unwrap();
    let lifetime_ms = 60_000;
    let conflicting_request =
        v1::CreateJoinTokenRequest { life_ms: lifetime_ms, ..join_token_request.clone() };
    let error = admin.nodes.create_join_token(conflicting_request).await.unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    let new_request = v1::CreateJoinTokenRequest { request_id: request_id(), ..join_token_request };
    let new_response = admin.nodes.create_join_token(new_request).await.unwrap().into_inner();
    assert_ne!(
        (&first_response.token_id, token_text(&first_response.token)),
        (&new_response.token_id, token_text(&new_response.token))
    );
    let login_token_request = v1::CreateLoginTokenRequest {
        request_id: request_id(),
        user: "ada".into(),
        life_ms: lifetime_ms,
    };
    let first_response =
        admin.users.create_login_token(login_token_request.clone()).await.unwrap().into_inner();
    let retry_response =
        admin.users.create_login_token(login_token_request).await.unwrap().into_inner();
    assert_eq!(token_text(&first_response.token), token_text(&retry_response.token));
    cluster.log_in(&token_text(&retry_response.token).parse().unwrap()).await.unwrap();
    cluster.stop().await;
}
