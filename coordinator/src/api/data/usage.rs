//! Adds up what a user stores on the coordinators and in the bucket.

use crate::api::Api;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::tree_uploads::user_quota;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{JobId, PrincipalId};
use yard_core::command::Role;
use yard_proto::internal::ReadOutputRequest;
use yard_proto::v1;

/// The most items in a response.
const ITEMS_MAX: usize = 1_000;

impl Api {
    pub(super) async fn storage_usage(
        &self,
        view: &View,
        user_name: &str,
    ) -> Result<v1::StorageUsage, Refusal> {
        let (state, owner) = (&view.state, requested_user(view, user_name)?);
        let quota = user_quota(state);
        let bucket = self.output_copies.bucket().ok();
        let mut usage = v1::StorageUsage {
            quota_bytes: quota.share_of(self.output_copies.evacuated_bytes_max),
            bucket_quota_bytes: bucket.map_or(0, |it| quota.share_of(it.settings.bytes_max)),
            ..v1::StorageUsage::default()
        };
        let request = ReadOutputRequest { catalog_owner_id: Some(owner.0), ..Default::default() };
        let mut size_and_time_by_job = BTreeMap::<JobId, (u64, u64)>::new();
        for catalog in self.catalogs(request).await {
            usage.used_bytes = usage.used_bytes.max(catalog.used_bytes);
            usage.bucket_used_bytes = usage.bucket_used_bytes.max(catalog.bucket_bytes);
            for item in catalog.items {
                let largest = size_and_time_by_job.entry(item.label.job).or_default();
                *largest = (item.size_bytes, item.stored_wall_ms).max(*largest);
            }
        }
        let workspace_name = |id| state.workspaces[id].name.to_string();
        for (id, (size_bytes, stored_wall_ms)) in size_and_time_by_job {
            let Some(job) = state.jobs.get(id) else { continue };
            let (name, workspace) = (job.compiled.name.to_string(), workspace_name(job.workspace));
            usage.items.push(v1::StoredItem {
                job_id: Some(id.0),
                name,
                workspace,
                size_bytes,
                stored_wall_ms,
            });
        }
        let versions = state.data.iter().filter(|(_, _, version)| version.tree.owner == owner);
        usage.items.extend(versions.map(|(workspace, key, version)| v1::StoredItem {
            job_id: None,
            name: format!("{}@{}", key.name, key.number),
            workspace: workspace_name(workspace),
            size_bytes: version.tree.size_bytes,
            stored_wall_ms: version.created_wall_ms,
        }));
        usage.items.sort_by_key(|item| Reverse(item.size_bytes));
        usage.omitted_item_count = usage.items.len().saturating_sub(ITEMS_MAX) as u32;
        usage.items.truncate(ITEMS_MAX);
        Ok(usage)
    }
}

fn requested_user(view: &View, name: &str) -> Result<PrincipalId, Refusal> {
    let mut users = view.state.principals.iter();
    let user = users.find(|(_, user)| *user.name == *name).map(|(id, _)| id);
    if name.is_empty() || user == Some(view.user) {
        Ok(view.user)
    } else if view.has_cluster_role(Role::Admin) {
        user.ok_or_else(|| Refusal::not_found("user", name))
    } else {
        let message = "only an administrator may list what another user stores";
        Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
    }
}
