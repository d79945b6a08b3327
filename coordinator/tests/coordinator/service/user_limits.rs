//! Per-user limits on concurrent calls and watches, and their effect on the same user's other
//! calls.

use crate::service::bad_input::send_unfinished_request;
use crate::service::cluster::{TEST_TIMEOUT, TestCluster};
use futures_util::future::{Either, select, select_all};
use tokio::time::timeout;
use tonic::Code;
use yard_coordinator::limits::{STREAMS_PER_CONNECTION_MAX, USER_CALLS_MAX, USER_WATCHES_MAX};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;

#[tokio::test]
async fn calls_with_unfinished_requests_do_not_block_other_calls() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    // Each of these calls sends only the first byte of its request.
    let unfinished_submit =
        || send_unfinished_request(admin.channel.clone(), "/yard.v1.JobService/Submit", vec![0]);
    let unfinished_calls = select_all((0..=USER_CALLS_MAX).map(|_| Box::pin(unfinished_submit())));
    let who_am_i_call = Box::pin(admin.users.who_am_i(v1::WhoAmIRequest {}));
    match timeout(TEST_TIMEOUT, select(unfinished_calls, who_am_i_call))
        .await
        .expect("the unfinished calls block no other call")
    {
        Either::Left(((error, ..), _)) => panic!("{error}"),
        Either::Right((response, _)) => {
            assert_eq!(response.unwrap().into_inner().user.unwrap().name, "ada")
        }
    }
    cluster.stop().await;
}

#[tokio::test]
async fn watch_beyond_the_limit_gets_a_retryable_error() {
    let cluster = TestCluster::start().await;
    let mut watches = Vec::new();
    let mut admin = cluster.admin();
    let request = v1::WatchJobsRequest::default();
    for watch_index in 0..USER_WATCHES_MAX {
        // Spread the watches over several connections, to stay below the per-connection limit.
        if watch_index % (STREAMS_PER_CONNECTION_MAX as usize / 2) == 0 {
            admin = cluster.admin();
        }
        watches.push(admin.jobs.watch(request.clone()).await.unwrap());
    }
    let error = cluster.admin().jobs.watch(request.clone()).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    assert!(ErrorStatus::from_status(&error).retry_after_ms.is_some(), "{error}");
    // The watches do not block the user's other calls.
    cluster.admin().submit("name: a\nhold: true\ncommand: x\n").await.unwrap();
    drop(watches);
    cluster.stop().await;
}
