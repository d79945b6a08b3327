//! The rules of queues: what their users may request and do.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use yard_common::id::QueueId;
use yard_core::command::{Command, ConfigCommand, QueueConfig, Role};
use yard_core::sharing::SharingCommand;
use yard_core::state::Queue;
use yard_proto::v1;

impl Api {
    /// Updates the rules that the request sets, and keeps the others.
    pub(super) async fn set_queue_rules(
        &self,
        caller: &ApiCaller,
        request: v1::SetQueueRulesRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let settings = &view.state.queues[id].settings;
        let update = request.rules.unwrap_or_default();
        let rules = yard_convert::updated_queue_rules(&view.state, settings.rules(), &update)?;
        let config = QueueConfig { rules: Some(rules.into()), ..settings.clone() };
        let command = Command::Config(ConfigCommand::SetQueue(id, config));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    pub(super) async fn enable_recommended_rules(
        &self,
        caller: &ApiCaller,
        request: v1::EnableRecommendedRulesRequest,
    ) -> Result<v1::Changed, Refusal> {
        let command = Command::Sharing(SharingCommand::EnableRecommendedRules);
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }
}

impl View {
    /// A queue as the caller may see it. If the caller has no cluster-wide role, the queue's
    /// access list names only the caller and the caller's workspaces.
    pub(super) fn redacted_queue(&self, id: QueueId, queue: &Queue) -> v1::Queue {
        let mut message = yard_convert::queue_to_proto(&self.state, id, queue);
        if let Some(rules) = &mut message.rules
            && !self.has_cluster_role(Role::Viewer)
        {
            hide_entries(rules.allowed_workspaces.as_mut(), |name| self.workspace(name).is_ok());
            hide_entries(rules.allowed_users.as_mut(), |name| {
                self.state.principals.find(name) == Some(self.user)
            });
        }
        message
    }
}

/// Removes the names that are not visible, and records their number in `hidden`.
fn hide_entries(list: Option<&mut v1::AccessList>, is_visible: impl Fn(&str) -> bool) {
    let Some(list) = list else { return };
    let entry_count = list.names.len();
    list.names.retain(|name| is_visible(name));
    list.hidden = (entry_count - list.names.len()) as u32;
}
