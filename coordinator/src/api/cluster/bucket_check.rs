//! Tests the cluster's bucket on request: from this coordinator, and from nodes. A node has its own
//! network, proxy and CA certificates, so the coordinator's access says nothing about it.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::sessions::{agent_error_message, query_node};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::NodeId;
use yard_coordinator_files::bucket::{AccessCheck, Bucket, CheckUrls};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{CheckBucketUrlsRequest, DataErrorKind, coordinator_data_message};
use yard_proto::{BUCKET_CHECK_NODES_MAX, v1};

// The sum of these timeouts is below the 30 seconds that a client waits for the response.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(12);
const NODE_TIMEOUT: Duration = Duration::from_secs(13);
const DELETION_TIMEOUT: Duration = Duration::from_secs(4);

impl Api {
    pub(crate) async fn check_bucket_access(
        &self,
        _: &ApiCaller,
        request: v1::CheckBucketRequest,
    ) -> Result<v1::CheckBucketResponse, Refusal> {
        let count = request.node_ids.len();
        if count > BUCKET_CHECK_NODES_MAX {
            let problem = format!("lists {count} nodes; the limit is {BUCKET_CHECK_NODES_MAX}");
            return Err(Refusal::invalid("node_ids", &problem));
        }
        let mut response = v1::CheckBucketResponse { member_id: self.id.0, ..Default::default() };
        let Ok(bucket) = self.output_copies.bucket() else { return Ok(response) };
        response.url = bucket.settings.url.to_string();
        let check = self.bucket_health.check_access(bucket, self.id, AccessCheck::AllOperations);
        let _guard = match timeout(COORDINATOR_TIMEOUT, check).await {
            Ok(Ok(guard)) => guard,
            Ok(Err(error)) => {
                return Ok(v1::CheckBucketResponse { problem: error.to_string(), ..response });
            }
            Err(_) => {
                let problem = format!("the bucket {} does not respond in time", response.url);
                return Ok(v1::CheckBucketResponse { problem, ..response });
            }
        };
        let nodes: BTreeSet<NodeId> = request.node_ids.into_iter().map(NodeId).collect();
        response.nodes =
            join_all(nodes.iter().map(|node| self.check_bucket_on_node(bucket, *node))).await;
        if !nodes.is_empty() {
            let deletion = timeout(DELETION_TIMEOUT, bucket.delete_node_checks(self.id)).await;
            if !matches!(deletion, Ok(Ok(()))) {
                tracing::warn!("cannot delete the objects of a bucket check; the next one will");
            }
        }
        Ok(response)
    }

    async fn check_bucket_on_node(&self, bucket: &Bucket, node: NodeId) -> v1::NodeBucketCheck {
        let result =
            |is_tested, problem| v1::NodeBucketCheck { node_id: node.0, problem, is_tested };
        let request = match bucket.node_check_urls(self.id, node).await {
            Ok(CheckUrls { upload_url, download_url }) => {
                CheckBucketUrlsRequest { upload_url, download_url }
            }
            Err(error) => return result(false, error.to_string()),
        };
        let request = coordinator_data_message::Payload::CheckBucket(request);
        match query_node(self, node, request, NODE_TIMEOUT).await {
            Ok(AgentPayload::BucketChecked(_)) => result(true, String::new()),
            Ok(AgentPayload::Error(error)) => {
                result(error.kind() == DataErrorKind::Io, agent_error_message(&error))
            }
            Ok(_) => result(false, "unexpected response from the agent".into()),
            Err(error) => result(false, error.to_string()),
        }
    }
}
