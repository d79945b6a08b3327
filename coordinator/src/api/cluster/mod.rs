//! `ClusterService`: status, events, membership, feature level, backups and usage.

mod backup;
mod bucket_check;
mod feature_level;
mod membership;
mod replication;
mod status;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use yard_common::id::{PrincipalId, QueueId};
use yard_core::command::Role;
use yard_core::state::UsageKey;
use yard_proto::convert::page;
use yard_proto::v1::cluster_service_server::ClusterService;
use yard_proto::{convert, v1};

serve!(ClusterService [
    EventsStream = v1::WatchResponse,
    SaveBackupStream = v1::BackupPiece
] {
    status: v1::StatusRequest => v1::StatusResponse = cluster_status;
    events: v1::EventsRequest => EventsStream = watch_cluster_events;
    raise_feature_level: v1::RaiseFeatureLevelRequest => v1::Changed = raise_feature_level;
    transfer_leader: v1::TransferLeaderRequest => v1::TransferLeaderResponse = transfer_leadership;
    create_member_token: v1::CreateMemberTokenRequest => v1::CreateMemberTokenResponse
        = create_member_token;
    add_member: v1::AddMemberRequest => v1::MembersResponse = promote_learner;
    remove_member: v1::RemoveMemberRequest => v1::MembersResponse = remove_member;
    decommission_member: v1::DecommissionMemberRequest => v1::DecommissionMemberResponse
        = decommission;
    replication_status: v1::ReplicationStatusRequest => v1::ReplicationStatusResponse
        = get_replication_status;
    check_bucket: v1::CheckBucketRequest => v1::CheckBucketResponse = check_bucket_access;
    usage: v1::UsageRequest => v1::UsageResponse = list_usage;
    save_backup: v1::SaveBackupRequest => SaveBackupStream = save_backup;
});

impl Api {
    /// Lists the usage counters of the state, by day, owner, queue and GPU model.
    async fn list_usage(
        &self,
        caller: &ApiCaller,
        request: v1::UsageRequest,
    ) -> Result<v1::UsageResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_key = match page::after_key(request.page.as_ref()) {
            "" => None,
            key => Some(parse_usage_key(key).ok_or(convert::ConvertError::BadKey)?),
        };
        let owner_filter = match request.owner.as_str() {
            "" => None,
            // `Some(None)`, for an unknown user, matches nothing. An error would reveal which users
            // exist.
            name => Some(yard_convert::user_id(&view.state, name).ok()),
        };
        let queue_filter = match request.queue.as_str() {
            "" => None,
            name => Some(yard_convert::queue_id(&view.state, name)?),
        };
        let last_day = if request.last_day == 0 { u32::MAX } else { request.last_day };
        let rows = view.state.usage.iter().filter(|(key, _)| {
            after_key.as_ref().is_none_or(|after_key| *key > after_key)
                && (request.first_day..=last_day).contains(&key.day)
                && owner_filter.is_none_or(|owner| owner == Some(key.owner))
                && queue_filter.is_none_or(|queue| queue == key.queue)
                && may_see_usage(&view, key)
        });
        let rows_with_page_keys = rows.map(|(key, usage)| {
            let page_key = format!("{}/{}/{}/{}", key.day, key.owner, key.queue, key.gpu_model);
            (page_key, yard_convert::usage_row_to_proto(&view.state, key, usage))
        });
        let (rows, next_key) =
            crate::api::shared::read::collect_page(rows_with_page_keys, request.page.as_ref());
        Ok(v1::UsageResponse { rows, page: Some(view.page_info(next_key)) })
    }
}

/// Users see their own usage. A user with a cluster-wide role of at least `Viewer` sees the usage
/// of all users.
fn may_see_usage(view: &View, key: &UsageKey) -> bool {
    key.owner == view.user || view.has_cluster_role(Role::Viewer)
}

/// Parses a page key, `DAY/OWNER/QUEUE/MODEL`.
fn parse_usage_key(text: &str) -> Option<UsageKey> {
    let mut parts = text.splitn(4, '/');
    let mut next_number = || parts.next()?.parse::<u32>().ok();
    let day = next_number()?;
    let owner = PrincipalId(next_number()?);
    let queue = QueueId(next_number()?);
    Some(UsageKey { day, owner, queue, gpu_model: parts.next()?.into() })
}
