//! Makes every public call as an admin of `vision`, aimed at the workspace `speech`.

use super::raw_client::{RawClient, event};
use super::rpcs::{Case, Expected, Target, cases};
use super::submit;
use crate::world::{Cluster, PATIENCE};
use prost::Message;
use tonic::{Code, Status};
use yard_proto::convert::error::Refused;
use yard_proto::v1;

/// Every name of the other team contains one of these.
const FOREIGN: [&str; 2] = ["speech", "ben"];

/// `job` is a running job of Ben, with code and outputs.
pub(super) fn check(cluster: &Cluster, job: u64) {
    // A guest may view `speech`. Their answers show that a request does aim at something.
    cluster.yard(&["user", "add", "guest", "--workspace", "vision", "--role", "admin"]).ok();
    cluster.yard(&["user", "set", "guest", "--workspace", "speech", "--role", "viewer"]).ok();
    cluster.yard(&["user", "credential", "guest", "--file", "guest.credential"]).ok();
    let shared = cluster.yard(&["pool", "create", "shared", "--mount", "speech/speech-sets:/data"]);
    shared.ok().says(&["jobs of all workspaces"]);
    let blocked = submit(cluster, "ann", &["--set", "exclusive=true", "--", "true"]);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let checks = async {
        let client = |user| RawClient::new(&cluster.home.work().join(format!("{user}.credential")));
        let ann = client("ann");
        let guest = client("guest");
        check_every_rpc(&ann, &guest, job).await;
        for (client, is_visible) in [(&ann, false), (&guest, true)] {
            assert_eq!(places_with_id(client, job, blocked).await, [is_visible; 4]);
        }
    };
    let in_time = async { tokio::time::timeout(PATIENCE, checks).await };
    runtime.expect("a runtime can be built").block_on(in_time).expect("no call hangs");
    assert_eq!(cluster.job(job)["state"], "Running", "a call changed the job");
}

async fn check_every_rpc(ann: &RawClient, guest: &RawClient, job: u64) {
    let found: v1::GetJobResponse =
        guest.get("JobService/Get", v1::GetJobRequest { job_id: job }).await;
    let code = found.code.expect("the job has code");
    let no_code = v1::CodeRef { tree: vec![7; code.tree.len()].into(), ..code.clone() };
    let foreign = Target { workspace: "speech".into(), owner: "ben".into(), job, code };
    let missing =
        Target { workspace: "unknown".into(), owner: "zoe".into(), job: 9_999, code: no_code };
    let mut failures = Vec::new();
    for (case, other) in cases(&foreign).into_iter().zip(cases(&missing)) {
        let Case { method, expected, request } = case;
        let outcome = ann.call(&method, request.clone()).await;
        let shown = describe(&outcome);
        let names_nothing = !FOREIGN.iter().any(|name| shown.contains(name));
        let holds = match expected {
            Expected::Denied => outcome.is_err_and(|it| it.code() == Code::PermissionDenied),
            Expected::Filtered => outcome.is_ok() && names_nothing,
            Expected::Unrelated => names_nothing,
            Expected::Hidden | Expected::Unusable => {
                let if_missing = describe(&ann.call(&method, other.request).await);
                let for_viewer = describe(&guest.call(&method, request).await);
                outcome.is_err()
                    && without_target(&shown) == without_target(&if_missing)
                    && (expected == Expected::Unusable || shown != for_viewer)
            }
        };
        if !holds {
            failures.push(format!("{method} is not {expected:?}: {shown}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Everything that the caller learns from a call.
fn describe(outcome: &Result<Vec<Vec<u8>>, Status>) -> String {
    match outcome {
        Ok(responses) => String::from_utf8_lossy(&responses.concat()).into_owned(),
        Err(status) => format!("{:?}", Refused::read(status)),
    }
}

/// An error without the names and ids that the request contained.
fn without_target(error: &str) -> String {
    let error = error.replace("speech", "unknown").replace("ben", "zoe");
    error.replace(|c: char| c.is_ascii_digit(), "")
}

/// Whether the id of a running job is in the details of its node, in the list of nodes, in the
/// explanation of the job that it blocks, and in the events of all jobs.
async fn places_with_id(client: &RawClient, job: u64, blocked: u64) -> [bool; 4] {
    let request = v1::GetNodeRequest { node: "n1".into() };
    let node: v1::GetNodeResponse = client.get("NodeService/Get", request).await;
    let node = node.node.expect("the node exists");
    let nodes: v1::ListNodesResponse =
        client.get("NodeService/List", v1::ListNodesRequest::default()).await;
    let request = v1::ExplainRequest { job_id: blocked, task_index: None };
    let why: v1::ExplainResponse = client.get("JobService/Explain", request).await;
    let is_holder = |constraint: v1::Constraint| match constraint.what {
        Some(v1::constraint::What::HeldBy(held)) => held.holders.iter().any(|it| it.job_id == job),
        _ => false,
    };
    let events = format!("{:?}", retained_events(client).await);
    [
        node.job_ids.contains(&job) || node.shares.iter().any(|share| share.job_id == job),
        nodes.nodes.iter().any(|node| node.job_ids.contains(&job)),
        why.explanation.expect("it is explained").constraints.into_iter().any(is_holder),
        events.contains(&format!("job_id: {job},")),
    ]
}

/// All job events that the coordinator has. It may lack those from before its start.
async fn retained_events(client: &RawClient) -> Vec<v1::Event> {
    let from = |from_index| v1::WatchJobsRequest { from_index, ..Default::default() };
    let first: v1::WatchResponse = client.get("JobService/Watch", from(1)).await;
    let oldest = match first.what {
        Some(v1::watch_response::What::Compacted(compacted)) => compacted.first_index,
        _ => 1,
    };
    let responses = client.call("JobService/Watch", from(oldest).encode_to_vec()).await;
    responses.expect("anyone may watch").iter().filter_map(|it| event(it)).collect()
}
