//! Checks workspace isolation: an admin of `vision` calls every public RPC on objects of `speech`.

use super::raw_client::{RawClient, decode_watch_event};
use super::rpcs::{Case, ExpectedOutcome, Target, cases};
use super::submit_as;
use crate::world::{Cluster, HANG_TIMEOUT};
use prost::Message;
use tonic::{Code, Status};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;

/// Every object name of the other team contains one of these strings.
const FOREIGN_NAMES: [&str; 2] = ["speech", "ben"];

/// Checks that Ann, an admin of `vision`, can neither see nor change anything in `speech`.
///
/// `job` is a running job of Ben in `speech`, with code and outputs.
pub(super) fn check_isolation(cluster: &Cluster, job: u64) {
    // The *viewer*, the user `guest`, has Ann's role and may also view `speech`. A different answer
    // for the viewer proves that a request names an object that exists, and is only hidden from
    // Ann.
    cluster.yard(&["user", "add", "guest", "--workspace", "vision", "--role", "admin"]).run_ok();
    cluster.yard(&["user", "set", "guest", "--workspace", "speech", "--role", "viewer"]).run_ok();
    cluster.yard(&["user", "credential", "guest", "--file", "guest.credential"]).run_ok();
    let create_shared_pool =
        cluster.yard(&["pool", "create", "shared", "--mount", "speech/speech-sets:/data"]);
    create_shared_pool.run_ok().assert_stderr_has(&["jobs of all workspaces"]);
    let blocked_job = submit_as(cluster, "ann", &["--set", "exclusive=true", "--", "true"]);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let checks = async {
        let client_for =
            |user| RawClient::new(&cluster.home.work_dir().join(format!("{user}.credential")));
        let ann = client_for("ann");
        let viewer = client_for("guest");
        check_every_rpc(&ann, &viewer, job).await;
        for (client, is_visible) in [(&ann, false), (&viewer, true)] {
            assert_eq!(job_id_visibility(client, job, blocked_job).await, [is_visible; 4]);
        }
    };
    let checks_with_timeout = async { tokio::time::timeout(HANG_TIMEOUT, checks).await };
    runtime.expect("a runtime can be built").block_on(checks_with_timeout).expect("no call hangs");
    assert_eq!(cluster.job(job)["state"], "Running", "no call may change the job");
}

async fn check_every_rpc(ann: &RawClient, viewer: &RawClient, job: u64) {
    let response: v1::GetJobResponse =
        viewer.call_and_decode("JobService/Get", v1::GetJobRequest { job_id: job }).await;
    let uploaded_code = response.code.expect("the job has code");
    let nonexistent_code =
        v1::CodeRef { tree: vec![7; uploaded_code.tree.len()].into(), ..uploaded_code.clone() };
    let foreign_target =
        Target { workspace: "speech".into(), owner: "ben".into(), job, code: uploaded_code };
    let nonexistent_target = Target {
        workspace: "unknown".into(),
        owner: "zoe".into(),
        job: 9_999,
        code: nonexistent_code,
    };
    let mut failures = Vec::new();
    for (case, nonexistent_case) in
        cases(&foreign_target).into_iter().zip(cases(&nonexistent_target))
    {
        let Case { method, expected, request } = case;
        let outcome = ann.call(&method, request.clone()).await;
        let description = describe_outcome(&outcome);
        let has_no_foreign_name = !FOREIGN_NAMES.iter().any(|name| description.contains(name));
        let is_as_expected = match expected {
            ExpectedOutcome::Denied => {
                outcome.is_err_and(|status| status.code() == Code::PermissionDenied)
            }
            ExpectedOutcome::Filtered => outcome.is_ok() && has_no_foreign_name,
            ExpectedOutcome::Unrelated => has_no_foreign_name,
            // The call must fail exactly as if the target did not exist. With `Hidden`, a viewer of
            // the target's workspace must also get a different answer.
            ExpectedOutcome::Hidden | ExpectedOutcome::HiddenWithoutViewerCheck => {
                let description_if_nonexistent =
                    describe_outcome(&ann.call(&method, nonexistent_case.request).await);
                let description_for_viewer = describe_outcome(&viewer.call(&method, request).await);
                outcome.is_err()
                    && normalize_target(&description)
                        == normalize_target(&description_if_nonexistent)
                    && (expected == ExpectedOutcome::HiddenWithoutViewerCheck
                        || description != description_for_viewer)
            }
        };
        if !is_as_expected {
            failures.push(format!("{method} is not {expected:?}: {description}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns, as text, everything that the caller learns from a call.
fn describe_outcome(outcome: &Result<Vec<Vec<u8>>, Status>) -> String {
    match outcome {
        Ok(responses) => String::from_utf8_lossy(&responses.concat()).into_owned(),
        Err(status) => format!("{:?}", ErrorStatus::from_status(status)),
    }
}

/// Normalizes the names and ids that an error repeats from its request, so that errors for
/// different targets can be compared.
fn normalize_target(error: &str) -> String {
    let error = error.replace("speech", "unknown").replace("ben", "zoe");
    error.replace(|character: char| character.is_ascii_digit(), "")
}

/// Returns whether `client` sees the id of the running `job` in each of four responses: the details
/// of its node, the list of nodes, the explanation of `blocked_job`, and the events of all jobs.
async fn job_id_visibility(client: &RawClient, job: u64, blocked_job: u64) -> [bool; 4] {
    let request = v1::GetNodeRequest { node: "n1".into() };
    let node: v1::GetNodeResponse = client.call_and_decode("NodeService/Get", request).await;
    let node = node.node.expect("the node exists");
    let nodes: v1::ListNodesResponse =
        client.call_and_decode("NodeService/List", v1::ListNodesRequest::default()).await;
    let request = v1::ExplainRequest { job_id: blocked_job, task_index: None };
    let why: v1::ExplainResponse = client.call_and_decode("JobService/Explain", request).await;
    let is_blocked_by_job = |constraint: v1::Constraint| match constraint.what {
        Some(v1::constraint::What::HeldBy(held_by)) => {
            held_by.holders.iter().any(|holder| holder.job_id == job)
        }
        _ => false,
    };
    let events = format!("{:?}", retained_events(client).await);
    [
        node.job_ids.contains(&job)
            || node.shares.iter().any(|assignment| assignment.job_id == job),
        nodes.nodes.iter().any(|node| node.job_ids.contains(&job)),
        why.explanation
            .expect("a waiting job has an explanation")
            .constraints
            .into_iter()
            .any(is_blocked_by_job),
        events.contains(&format!("job_id: {job},")),
    ]
}

/// Returns all job events that the coordinator retains. Those from before its last restart may be
/// missing.
async fn retained_events(client: &RawClient) -> Vec<v1::Event> {
    let watch_from = |from_index| v1::WatchJobsRequest { from_index, ..Default::default() };
    let first_response: v1::WatchResponse =
        client.call_and_decode("JobService/Watch", watch_from(1)).await;
    let oldest_index = match first_response.what {
        Some(v1::watch_response::What::Compacted(compacted)) => compacted.first_index,
        _ => 1,
    };
    let responses = client.call("JobService/Watch", watch_from(oldest_index).encode_to_vec()).await;
    responses
        .expect("anyone may watch")
        .iter()
        .filter_map(|response| decode_watch_event(response))
        .collect()
}
