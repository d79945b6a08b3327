//! Tests the cluster's bucket, if it has one, from every coordinator and from the nodes.

use super::outcome::{Check, Outcome};
use crate::failure::Failure;
use futures_util::future::join_all;
use yard_client::{Client, ClientError, Options};
use yard_common::Diagnostic;
use yard_proto::v1;

const COORDINATOR_FIX: &str = "check the key, and that it may list, read, write and delete below \
    the prefix; for a private CA, set `ca_file` in the cluster file; see \
    docs/operating/bucket.md";
const NODE_FIX: &str = "let the node reach the bucket; for a private CA, set `ca_file` in the \
    cluster file, or add its certificate to the node's trust store";

pub(super) async fn check(client: &Client, options: &Options, nodes: &[&v1::Node]) -> Vec<Outcome> {
    try_check(client, options, nodes).await.unwrap_or_else(|error| vec![not_tested("", error)])
}

async fn try_check(
    client: &Client,
    options: &Options,
    nodes: &[&v1::Node],
) -> Result<Vec<Outcome>, ClientError> {
    let mut outcomes = Vec::new();
    let node_ids = nodes.iter().map(|node| node.id).collect();
    let first_response = client.call(v1::CheckBucketRequest { node_ids }).await?;
    let mut members = client.status(v1::StatusRequest { brief: true }).await?.members;
    members.retain(|member| member.id != first_response.member_id);
    let mut responses = vec![first_response];
    for result in join_all(members.iter().map(|member| ask_coordinator(options, member))).await {
        match result {
            Ok(response) => responses.push(response),
            Err(outcome) => outcomes.push(outcome),
        }
    }
    let Some(url) = responses.iter().map(|response| &response.url).find(|url| !url.is_empty())
    else {
        return Ok(Vec::new());
    };
    outcomes.extend(responses.iter().filter_map(|response| coordinator_failure(response, url)));
    for node in nodes {
        let result = responses[0].nodes.iter().find(|result| result.node_id == node.id);
        outcomes.extend(result.map(|result| node_outcome(result).on(node)));
    }
    Ok(outcomes)
}

async fn ask_coordinator(
    options: &Options,
    member: &v1::Member,
) -> Result<v1::CheckBucketResponse, Outcome> {
    let prefix = format!("coordinator {}: ", member.id);
    let options = Options { addresses: vec![member.address.clone()], ..options.clone() };
    let call = async { Client::connect(&options)?.call(v1::CheckBucketRequest::default()).await };
    match call.await {
        Ok(response) if response.member_id == member.id => Ok(response),
        // The client has turned to another coordinator.
        Ok(_) => Err(Outcome::untested(Check::Bucket, prefix + "it does not respond", "")),
        Err(error) => Err(not_tested(&prefix, error)),
    }
}

fn coordinator_failure(response: &v1::CheckBucketResponse, expected_url: &str) -> Option<Outcome> {
    let id = response.member_id;
    if response.url != expected_url {
        let problem = format!("coordinator {id} is not configured with the bucket {expected_url}");
        let fix = "give all coordinators the same [bucket] table";
        return Some(Outcome::failed(Check::Bucket, problem, fix));
    }
    let problem = format!("coordinator {id}: {}", response.problem);
    (!response.problem.is_empty()).then(|| Outcome::failed(Check::Bucket, problem, COORDINATOR_FIX))
}

fn node_outcome(result: &v1::NodeBucketCheck) -> Outcome {
    if !result.is_tested {
        Outcome::untested(Check::Bucket, "the node did not run the test", "")
            .with_details(&result.problem)
    } else if result.problem.is_empty() {
        Outcome::passed(Check::Bucket)
    } else {
        Outcome::failed(Check::Bucket, &result.problem, NODE_FIX)
    }
}

fn not_tested(prefix: &str, error: ClientError) -> Outcome {
    let Diagnostic { message, fix, .. } = Failure::from(error).diagnostic;
    Outcome::untested(Check::Bucket, format!("{prefix}{message}"), fix)
}
