//! The cluster's configuration: queues, pools, workspaces, quotas, settings and experiments.
//!
//! The API keeps its released names: the gRPC service is `HolderService`, a quota is a "limit", and
//! a workspace's fair share is a "share".

mod gpu_models;
mod guarantee_warnings;
mod managed;
mod pool_change;
mod pool_setup;
mod queue_rules;
mod references;
mod scheduling;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use std::collections::BTreeMap;
use yard_common::format_duration;
use yard_common::id::PoolId;
use yard_convert::{FromProto, FromProtoEnum, SetupCounts, ToProto};
use yard_core::command::{Command, ConfigCommand, PoolConfig, QueueConfig, QuotaLimits, Role};
use yard_core::lease::LEASE_MS_MAX;
use yard_core::provision::CapacityOrder;
use yard_proto::convert::page;
use yard_proto::v1;
use yard_proto::v1::holder_service_server::HolderService;

// Each line has the form `rpc: Request => Response = handler`, where the handler is a method of
// `Api`. The square brackets would list the service's stream types, but it has none.
serve!(HolderService [] {
    list_queues: v1::ListQueuesRequest => v1::ListQueuesResponse = list_queues;
    get_queue: v1::GetQueueRequest => v1::GetQueueResponse = get_queue;
    create_queue: v1::CreateQueueRequest => v1::Changed = create_queue;
    set_queue: v1::SetQueueRequest => v1::Changed = set_queue;
    set_queue_capacity_order: v1::SetQueueCapacityOrderRequest => v1::Changed
        = set_queue_capacity_order;
    set_queue_policy: v1::SetQueuePolicyRequest => v1::Changed = set_queue_policy;
    set_queue_rules: v1::SetQueueRulesRequest => v1::Changed = set_queue_rules;
    enable_recommended_rules: v1::EnableRecommendedRulesRequest => v1::Changed
        = enable_recommended_rules;
    set_model_guarantee: v1::SetModelGuaranteeRequest => v1::GpuModelChanged = set_model_guarantee;
    set_model_limit: v1::SetModelLimitRequest => v1::GpuModelChanged = set_model_quota;
    get_scheduling: v1::GetSchedulingRequest => v1::GetSchedulingResponse = get_scheduling;
    set_scheduler: v1::SetSchedulerRequest => v1::Changed = configure_scheduler;
    set_share: v1::SetShareRequest => v1::Changed = set_fair_share;
    create_reservation: v1::CreateReservationRequest => v1::Changed = create_reservation;
    create_recurring_reservation: v1::CreateRecurringReservationRequest => v1::Changed
        = create_recurring_reservation;
    remove_reservation: v1::RemoveReservationRequest => v1::Changed = remove_reservation;
    remove_queue: v1::RemoveQueueRequest => v1::Changed = remove_queue;
    list_pools: v1::ListPoolsRequest => v1::ListPoolsResponse = list_pools;
    get_pool: v1::GetPoolRequest => v1::GetPoolResponse = get_pool;
    create_pool: v1::CreatePoolRequest => v1::Changed = create_pool;
    set_pool: v1::SetPoolRequest => v1::Changed = set_pool;
    configure_pool: v1::ConfigurePoolRequest => v1::Changed = configure_managed_pool;
    change_pool: v1::ChangePoolRequest => v1::Changed = change_pool;
    remove_pool: v1::RemovePoolRequest => v1::Changed = remove_pool;
    set_pool_setup: v1::SetPoolSetupRequest => v1::Changed = set_pool_setup;
    list_workspaces: v1::ListWorkspacesRequest => v1::ListWorkspacesResponse = list_workspaces;
    get_workspace: v1::GetWorkspaceRequest => v1::GetWorkspaceResponse = get_workspace;
    create_workspace: v1::CreateWorkspaceRequest => v1::Changed = create_workspace;
    remove_workspace: v1::RemoveWorkspaceRequest => v1::Changed = remove_workspace;
    get_references: v1::GetReferencesRequest => v1::GetReferencesResponse = get_references;
    list_limits: v1::ListLimitsRequest => v1::ListLimitsResponse = list_quotas;
    set_limit: v1::SetLimitRequest => v1::Changed = set_quota;
    list_settings: v1::ListSettingsRequest => v1::ListSettingsResponse = list_settings;
    set_setting: v1::SetSettingRequest => v1::Changed = set_setting;
    list_experiments: v1::ListExperimentsRequest => v1::ListExperimentsResponse = list_experiments;
});

fn setup_counts_of(counts: &BTreeMap<PoolId, SetupCounts>, id: PoolId) -> SetupCounts {
    counts.get(&id).copied().unwrap_or_default()
}

impl Api {
    async fn list_queues(
        &self,
        caller: &ApiCaller,
        request: v1::ListQueuesRequest,
    ) -> Result<v1::ListQueuesResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_id = page::after_number::<u32>(request.page.as_ref())?;
        let queues = view.state.queues.iter();
        let queues_after_id =
            queues.filter(|(id, _)| after_id.is_none_or(|after_id| id.0 > after_id));
        let rows = queues_after_id.map(|(id, queue)| (id, view.redacted_queue(id, queue)));
        let (queues, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListQueuesResponse { queues, page: Some(view.page_info(next_key)) })
    }

    async fn get_queue(
        &self,
        caller: &ApiCaller,
        request: v1::GetQueueRequest,
    ) -> Result<v1::GetQueueResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let queue = &view.state.queues[id];
        let mut response = v1::GetQueueResponse {
            queue: Some(view.redacted_queue(id, queue)),
            applied_index: view.applied_index(),
            ..Default::default()
        };
        let time_limit_max_ms = queue.settings.time_limit_max_ms.unwrap_or(u64::MAX);
        let jobs = view.state.jobs.iter().map(|(_, job)| job);
        for job in jobs.filter(|job| job.queue == id && !job.state.is_terminal()) {
            response.jobs_above_priority_max +=
                u64::from(job.compiled.priority > queue.settings.job_priority_max);
            response.jobs_above_time_limit_max +=
                u64::from(job.compiled.time_limit_ms.unwrap_or(u64::MAX) > time_limit_max_ms);
        }
        Ok(response)
    }

    async fn create_queue(
        &self,
        caller: &ApiCaller,
        request: v1::CreateQueueRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let config = match &request.settings {
            Some(settings) => yard_convert::queue_config_from_proto(&view.state, settings)?,
            None => Default::default(),
        };
        let command = Command::Config(ConfigCommand::AddQueue(request.queue, config));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn set_queue(
        &self,
        caller: &ApiCaller,
        request: v1::SetQueueRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let settings = request.settings.as_ref();
        let settings = settings
            .ok_or_else(|| Refusal::invalid("settings", "required; send the complete settings"))?;
        let config = yard_convert::queue_config_from_proto(&view.state, settings)?;
        let command = Command::Config(ConfigCommand::SetQueue(id, config));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn set_queue_capacity_order(
        &self,
        caller: &ApiCaller,
        request: v1::SetQueueCapacityOrderRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let capacity_order = Some(CapacityOrder::from_number("order", request.order)?);
        let settings = view.state.queues[id].settings.clone();
        // In a command, `rules: None` keeps the queue's stored rules.
        let config = QueueConfig { capacity_order, rules: None, ..settings };
        self.write_and_acknowledge(
            caller,
            &request.request_id,
            Command::Config(ConfigCommand::SetQueue(id, config)),
        )
        .await
    }

    async fn remove_queue(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveQueueRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let command = Command::Config(ConfigCommand::RemoveQueue(id));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    /// One page of pools, for the handler `list_pools` in `shared/leader_reads.rs`. The image
    /// status is filled in only on the leader, which receives the nodes' reports.
    pub(crate) fn pool_page(
        &self,
        view: &View,
        request: &v1::ListPoolsRequest,
    ) -> Result<v1::ListPoolsResponse, Refusal> {
        let after_id = page::after_number::<u32>(request.page.as_ref())?;
        let pools = view.state.pools.iter();
        let pools_after_id =
            pools.filter(|(id, _)| after_id.is_none_or(|after_id| id.0 > after_id));
        let setup_counts = yard_convert::setup_counts(&view.state);
        let should_include_script = false;
        let rows = pools_after_id.map(|(id, pool)| {
            let setup = yard_convert::pool_setup_to_proto(
                pool,
                setup_counts_of(&setup_counts, id),
                should_include_script,
            );
            let managed_status =
                yard_convert::managed_pool_to_proto(&view.state, id, view.now_ms());
            let image_status = self.pool_image_status(&view.state, id);
            (
                id,
                v1::Pool {
                    setup,
                    managed: managed_status,
                    image_status,
                    ..view.redacted_pool(id, pool)
                },
            )
        });
        let (pools, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListPoolsResponse { pools, page: Some(view.page_info(next_key)) })
    }

    /// The details of one pool, for the handler `get_pool` in `shared/leader_reads.rs`. The image
    /// status is filled in only on the leader, which receives the nodes' reports.
    pub(crate) async fn pool_details(
        &self,
        view: &View,
        request: &v1::GetPoolRequest,
    ) -> Result<v1::GetPoolResponse, Refusal> {
        let id = yard_convert::pool_id(&view.state, &request.pool)?;
        // Only operators see the text of a setup script, in case it contains a secret.
        let should_include_script = view.has_cluster_role(Role::Operator);
        let managed_status = self.managed_pool_details(view, id).await;
        let setup_counts = yard_convert::setup_counts(&view.state);
        let pool = view.state.pools.get(id).map(|pool| {
            let setup = yard_convert::pool_setup_to_proto(
                pool,
                setup_counts_of(&setup_counts, id),
                should_include_script,
            );
            let image_status = self.pool_image_status(&view.state, id);
            v1::Pool {
                setup,
                managed: managed_status,
                image_status,
                ..view.redacted_pool(id, pool)
            }
        });
        Ok(v1::GetPoolResponse { pool, applied_index: view.applied_index() })
    }

    /// Converts and checks a pool's settings. Refuses a lease that is longer than the coordinators
    /// grant, since the pool's nodes could never renew it.
    fn validated_pool_config(
        &self,
        view: &View,
        settings: Option<&v1::PoolSettings>,
    ) -> Result<PoolConfig, Refusal> {
        let config =
            settings.map(|settings| yard_convert::pool_config_from_proto(&view.state, settings));
        let config = config.transpose()?.unwrap_or_default();
        let longest_lease_ms = self.leases.lease_limit_ms();
        // Raising `longest_lease_ms` cannot help a lease above `LEASE_MS_MAX`. Leave that case to
        // the state machine, whose rejection names the valid range.
        if config.lease_ms > longest_lease_ms && config.lease_ms <= LEASE_MS_MAX {
            let problem = format!(
                "{} exceeds the longest lease that the coordinators allow, {}; \
                 first raise longest_lease_ms in the configuration of every coordinator",
                format_duration(config.lease_ms),
                format_duration(longest_lease_ms)
            );
            return Err(Refusal::invalid("settings.lease_ms", &problem));
        }
        Ok(config)
    }

    async fn create_pool(
        &self,
        caller: &ApiCaller,
        request: v1::CreatePoolRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let config = self.validated_pool_config(&view, request.settings.as_ref())?;
        let command = Command::Config(ConfigCommand::AddPool(request.pool, config));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn set_pool(
        &self,
        caller: &ApiCaller,
        request: v1::SetPoolRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::pool_id(&view.state, &request.pool)?;
        let settings = request.settings.as_ref();
        let settings = settings
            .ok_or_else(|| Refusal::invalid("settings", "required; send the complete settings"))?;
        let config = self.validated_pool_config(&view, Some(settings))?;
        let command = Command::Config(ConfigCommand::SetPool(id, config));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn remove_pool(
        &self,
        caller: &ApiCaller,
        request: v1::RemovePoolRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::pool_id(&view.state, &request.pool)?;
        let command = Command::Config(ConfigCommand::RemovePool(id));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn list_workspaces(
        &self,
        caller: &ApiCaller,
        request: v1::ListWorkspacesRequest,
    ) -> Result<v1::ListWorkspacesResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_id = page::after_number::<u32>(request.page.as_ref())?;
        let visible_workspaces =
            view.state.workspaces.iter().filter(|(id, _)| view.can_see_workspace(*id));
        let workspaces_after_id =
            visible_workspaces.filter(|(id, _)| after_id.is_none_or(|after_id| id.0 > after_id));
        let rows = workspaces_after_id.map(|(id, workspace)| {
            (id, yard_convert::workspace_to_proto(&view.state, id, workspace))
        });
        let (workspaces, next_key) = collect_page(rows, request.page.as_ref());
        let page = Some(view.page_info(next_key));
        Ok(v1::ListWorkspacesResponse { workspaces, page })
    }

    async fn get_workspace(
        &self,
        caller: &ApiCaller,
        request: v1::GetWorkspaceRequest,
    ) -> Result<v1::GetWorkspaceResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let id = view.workspace(&request.workspace)?;
        let workspace = view.state.workspaces.get(id);
        let workspace =
            workspace.map(|workspace| yard_convert::workspace_to_proto(&view.state, id, workspace));
        Ok(v1::GetWorkspaceResponse { workspace, applied_index: view.applied_index() })
    }

    async fn create_workspace(
        &self,
        caller: &ApiCaller,
        request: v1::CreateWorkspaceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let command = Command::Config(ConfigCommand::AddWorkspace(request.workspace));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn remove_workspace(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveWorkspaceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = view.workspace(&request.workspace)?;
        let command = Command::Config(ConfigCommand::RemoveWorkspace(id));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn list_quotas(
        &self,
        caller: &ApiCaller,
        request: v1::ListLimitsRequest,
    ) -> Result<v1::ListLimitsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        // Quotas have no id, so the page key is a position in the sorted list of quota scopes.
        let after_position = page::after_number::<usize>(request.page.as_ref())?;
        let first_position = after_position.map_or(0, |position| position.saturating_add(1));
        let quotas = view.state.quota_table.quotas().enumerate().skip(first_position);
        let rows = quotas.map(|(position, (scope, quota))| {
            let model_limits = yard_convert::model_quotas_to_proto(&view.state, *scope);
            let scope = Some(yard_convert::quota_scope_to_proto(&view.state, *scope));
            (position, v1::Limit { scope, limit: Some(quota.to_proto()), model_limits })
        });
        let (limits, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListLimitsResponse { limits, page: Some(view.page_info(next_key)) })
    }

    async fn set_quota(
        &self,
        caller: &ApiCaller,
        request: v1::SetLimitRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let scope = yard_convert::quota_scope_from_proto(&view.state, request.scope.as_ref())?;
        let quota = request.limit.as_ref().map(QuotaLimits::from_proto);
        let command = Command::Config(ConfigCommand::SetQuota(scope, quota));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn list_settings(
        &self,
        caller: &ApiCaller,
        request: v1::ListSettingsRequest,
    ) -> Result<v1::ListSettingsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_name = page::after_key(request.page.as_ref());
        let settings = view.state.settings.iter().filter(|&(name, _)| name[..] > *after_name);
        let rows = settings.map(|(name, value)| {
            (name, v1::Setting { name: name.to_string(), value: value.to_string() })
        });
        let (settings, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListSettingsResponse { settings, page: Some(view.page_info(next_key)) })
    }

    async fn set_setting(
        &self,
        caller: &ApiCaller,
        request: v1::SetSettingRequest,
    ) -> Result<v1::Changed, Refusal> {
        let command =
            Command::Config(ConfigCommand::SetClusterSetting(request.name, request.value));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn list_experiments(
        &self,
        caller: &ApiCaller,
        request: v1::ListExperimentsRequest,
    ) -> Result<v1::ListExperimentsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_id = page::after_number::<u32>(request.page.as_ref())?;
        let workspace_filter = match request.workspace.as_str() {
            "" => None,
            name => Some(view.workspace(name)?),
        };
        let visible_experiments = view.state.experiments.iter().filter(|(id, experiment)| {
            after_id.is_none_or(|after_id| id.0 > after_id)
                && view.can_see_workspace(experiment.workspace)
                && workspace_filter.is_none_or(|workspace| workspace == experiment.workspace)
        });
        let rows = visible_experiments.map(|(id, experiment)| {
            (id, yard_convert::experiment_to_proto(&view.state, id, experiment))
        });
        let (experiments, next_key) = collect_page(rows, request.page.as_ref());
        let page = Some(view.page_info(next_key));
        Ok(v1::ListExperimentsResponse { experiments, page })
    }
}
