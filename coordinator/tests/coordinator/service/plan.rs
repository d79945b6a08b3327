//! The explanation in a dry run of a submission (`yard plan`).

use crate::service::cluster::{TEST_TIMEOUT, TestCluster, request_id};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_proto::v1;

#[tokio::test]
async fn a_dry_run_gives_the_same_explanation_as_a_real_submission() {
    // Without nodes, no job starts, so the explanations do not change.
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let cancelled_id = admin.submit("command: a\n").await.unwrap().job_id;
    let cancel =
        v1::CancelRequest { request_id: request_id(), job_id: cancelled_id, ..Default::default() };
    admin.jobs.cancel(cancel).await.unwrap();
    let producer = admin.submit("command: a\noutputs: { model: { path: out } }\n").await.unwrap();
    for fields in [
        "search: { lr: [1, 2], metric: loss, goal: min }".to_string(),
        "nodes: 2\nspares: 1".into(),
        format!("inputs: {{ model: {{ job: {}, path: model }} }}", producer.job_id),
        format!("after: {cancelled_id}"),
    ] {
        let spec = format!("command: train\n{fields}\n");
        let request = v1::SubmitRequest {
            spec: spec.clone(),
            submit_dir: "/srv".into(),
            dry_run: true,
            ..Default::default()
        };
        let dry_run_explanation =
            admin.jobs.submit(request).await.unwrap().into_inner().plan.unwrap();
        let job_id = admin.submit(&spec).await.unwrap().job_id;
        // The leader samples the trials of a search shortly after the submission. Until then, the
        // job's pending reason is `ArrayThrottle`.
        let explain_once_sampled = async {
            loop {
                let request = v1::ExplainRequest { job_id, task_index: None };
                let response = admin.jobs.explain(request).await.unwrap().into_inner();
                let explanation = response.explanation.unwrap();
                if explanation.reason() != v1::PendingReason::ArrayThrottle {
                    return explanation;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        let job_explanation = timeout(TEST_TIMEOUT, explain_once_sampled).await.unwrap();
        let scheduling_part = |explanation| v1::Explanation {
            job_summary: String::new(),
            classified_remarks: None,
            ..explanation
        };
        assert_eq!(
            scheduling_part(dry_run_explanation),
            scheduling_part(job_explanation),
            "{fields}"
        );
    }
    cluster.stop().await;
}
