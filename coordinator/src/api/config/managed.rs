//! Configures managed pools, and reports their detailed status.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::limits::STUCK_MACHINES_MAX;
use crate::provisioning::old_agents;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{PoolId, PrincipalId};
use yard_core::command::Command;
use yard_core::provision::{
    BudgetScope, GangFailures, ProvisionCommand, ProvisioningSettings, ServiceKind,
};
use yard_core::state::State;
use yard_proto::v1;

/// The maximum length of a client-supplied name that an error message repeats.
const ECHOED_NAME_CHARS_MAX: usize = 100;

impl Api {
    /// Creates a managed pool, or replaces the settings of one.
    pub(super) async fn configure_managed_pool(
        &self,
        caller: &ApiCaller,
        request: v1::ConfigurePoolRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let requested_settings = request.provisioning.as_ref().ok_or_else(|| {
            Refusal::invalid("provisioning", "required; send the complete settings")
        })?;
        let provisioning_settings =
            provisioning_settings(&view.state, &request.pool, requested_settings)?;
        let config_to_create = request
            .create
            .as_ref()
            .map(|pool_settings| self.validated_pool_config(&view, Some(pool_settings)));
        let command = ProvisionCommand::ConfigurePool {
            new_pool_config: config_to_create.transpose()?.map(Box::new),
            settings: Box::new(provisioning_settings),
            pool: request.pool,
            initial_count: request.initial,
            // To remeasure is to discard the resources that were measured for the pool's shapes.
            should_remeasure: request.remeasure.then_some(true),
        };
        self.write_and_acknowledge(caller, &request.request_id, Command::Provision(command)).await
    }

    /// The status of a managed pool, including the fields that pool listings omit. `None` if the
    /// pool is not managed.
    pub(super) async fn managed_pool_details(
        &self,
        view: &View,
        id: PoolId,
    ) -> Option<v1::ManagedPool> {
        let state = &view.state;
        let pool = view.state.managed_pools.get(&id)?;
        let machines = state.machines_of(id).map(|(_, machine)| machine);
        let stuck_machines = machines.filter(|machine| {
            machine.unsaved_data.is_some() || machine.last_retried_error.is_some()
        });
        let stuck_machines = stuck_machines
            .take(STUCK_MACHINES_MAX)
            .map(|machine| view.machine_message(machine))
            .collect();
        let provider_service = state.services.get(&pool.settings.provider).into_iter();
        let unknown_vms = provider_service.flat_map(|service| &service.unknown_vms);
        let to_failed_orders = |gang_failures: &GangFailures| v1::FailedOrders {
            job_id: view.can_see_job(gang_failures.job).then_some(gang_failures.job.0),
            ..yard_convert::failed_orders_to_proto(gang_failures, view.now_ms())
        };
        // A machine's console output is shown only in its own details, and only to operators.
        let should_include_logs = false;
        let details = v1::ManagedPool {
            errors: pool
                .errors
                .iter()
                .map(|error| yard_convert::machine_error_to_proto(error, should_include_logs))
                .collect(),
            stuck: stuck_machines,
            failed_gangs: state.waiting_failed_gangs(id).map(to_failed_orders).collect(),
            budgets: yard_convert::budgets_with_spending(state, view.now_stamp(), |scope| {
                scope == BudgetScope::Pool(id)
            }),
            unknown_vms: unknown_vms.map(ToString::to_string).collect(),
            ..yard_convert::managed_pool_to_proto(state, id, view.now_ms())?
        };
        let machines_min = pool.settings.machines_min;
        let machines_max = pool.settings.machines_max;
        let target = if machines_min == machines_max {
            Some(machines_max)
        } else {
            self.pool_target_size(view, id).await
        };
        Some(v1::ManagedPool {
            old_agents: old_agents::describe(self, state, id, view.now_ms()).await,
            target: target.map(|count| count.clamp(machines_min, machines_max)),
            ..details
        })
    }

    /// The pool's target size: its machines that are neither draining nor being deleted, plus those
    /// that the autoscaler would order now. Returns `None` rather than an error if too many dry
    /// runs are in progress, since the rest of the status is still useful.
    async fn pool_target_size(&self, view: &View, id: PoolId) -> Option<u32> {
        let state = view.state.clone();
        let now_ms = view.now_ms();
        let permit = self.dry_runs.acquire().await.ok()?;
        let compute_target = move || -> std::io::Result<u32> {
            let _permit = permit;
            let active_count =
                state.machines_of(id).filter(|(_, machine)| machine.is_active()).count();
            let requests = yard_autoscaler::decide(&state, now_ms).order_requests;
            let order_counts =
                requests.iter().filter(|request| request.pool == id).map(|request| request.count);
            Ok(order_counts
                .fold(u32::try_from(active_count).unwrap_or(u32::MAX), u32::saturating_add))
        };
        run_blocking(&*self.env, compute_target).await.ok()
    }
}

/// Converts the requested settings of the pool `name`, which need not exist.
pub(super) fn provisioning_settings(
    state: &State,
    name: &str,
    requested: &v1::Provisioning,
) -> Result<ProvisioningSettings, Refusal> {
    let provider = provider_named(state, &requested.provider)?;
    let mut settings = yard_convert::provisioning_from_proto(provider, requested)?;
    // An update without `keep_limit` (the timeout for unsaved data) keeps the current value.
    if requested.keep_limit.is_none() {
        let current_pool = state.pools.find(name).and_then(|id| state.managed_pools.get(&id));
        settings.unsaved_data_timeout_ms =
            current_pool.and_then(|current_pool| current_pool.settings.unsaved_data_timeout_ms);
    }
    Ok(settings)
}

/// The id of the provider service called `name`. The error lists the providers that exist.
fn provider_named(state: &State, name: &str) -> Result<PrincipalId, Refusal> {
    let providers =
        state.services.iter().filter(|(_, service)| service.kind == ServiceKind::Provider);
    let providers = providers.filter_map(|(id, _)| Some((*id, &*state.principals.get(*id)?.name)));
    let providers: Vec<(PrincipalId, &str)> = providers.collect();
    if let Some((id, _)) = providers.iter().find(|(_, other_name)| *other_name == name) {
        return Ok(*id);
    }
    let names = providers.iter().map(|(_, name)| *name).collect::<Vec<_>>().join(", ");
    let known_providers = if names.is_empty() {
        "the cluster has none".into()
    } else {
        format!("the cluster has {names}")
    };
    let name: String = name.chars().take(ECHOED_NAME_CHARS_MAX).collect();
    let message = format!(
        "there is no provider {name:?}; {known_providers}; an admin adds one with \
         `yard service add NAME --kind provider`"
    );
    Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
}
