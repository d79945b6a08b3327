//! What one user asks for at once, and what the same user gets meanwhile.

use crate::service::bad_input::begin;
use crate::service::cluster::{Cluster, PATIENCE};
use futures_util::future::{Either, select, select_all};
use tokio::time::timeout;
use tonic::Code;
use yard_coordinator::limits::{STREAMS_PER_CONNECTION_MAX, USER_CALLS_MAX, USER_WATCHES_MAX};
use yard_proto::convert::error::Refused;
use yard_proto::v1;

#[tokio::test]
async fn calls_whose_requests_do_not_come_keep_nobody_waiting() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let submit = || begin(admin.channel.clone(), "/yard.v1.JobService/Submit", vec![0]);
    let begun = select_all((0..=USER_CALLS_MAX).map(|_| Box::pin(submit())));
    let own = Box::pin(admin.users.who_am_i(v1::WhoAmIRequest {}));
    match timeout(PATIENCE, select(begun, own)).await.expect("it waits for none of them") {
        Either::Left(((refused, ..), _)) => panic!("{refused}"),
        Either::Right((own, _)) => assert_eq!(own.unwrap().into_inner().user.unwrap().name, "ada"),
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_watch_beyond_the_bound_is_for_later_or_another_member() {
    let cluster = Cluster::start().await;
    let mut watches = Vec::new();
    let mut admin = cluster.admin();
    let request = v1::WatchJobsRequest::default();
    for nth in 0..USER_WATCHES_MAX {
        if nth % (STREAMS_PER_CONNECTION_MAX as usize / 2) == 0 {
            admin = cluster.admin();
        }
        watches.push(admin.jobs.watch(request.clone()).await.unwrap());
    }
    let refused = cluster.admin().jobs.watch(request.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(Refused::read(&refused).retry_after_ms.is_some(), "{refused}");
    cluster.admin().submit("name: a\nhold: true\ncommand: x\n").await.unwrap();
    drop(watches);
    cluster.stop().await;
}
