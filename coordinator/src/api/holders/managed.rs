//! Managed pools: their settings, and their full status.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::limits::STUCK_MACHINES_MAX;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{PoolId, PrincipalId};
use yard_core::command::{Command, Rejection};
use yard_core::feature::{BUDGETS, PROVISIONING};
use yard_core::provision::{BudgetScope, GangFailures, ProvisionCommand, ServiceKind};
use yard_core::state::State;
use yard_proto::v1;

impl Api {
    /// Creates a managed pool, or replaces the settings of one.
    pub(super) async fn provision_pool(
        &self,
        who: &ApiCaller,
        request: v1::ConfigurePoolRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        // Below this level no provider can exist, so "no such provider" would mislead.
        let have = view.state.feature_level;
        if have < PROVISIONING {
            return Err(Rejection::FeatureLevelTooLow { needed: PROVISIONING, have }.into());
        }
        let settings = request.provisioning.as_ref().ok_or_else(|| {
            Refusal::invalid("provisioning", "required; send the complete settings")
        })?;
        let provider = provider_named(&view.state, &settings.provider)?;
        let create = request.create.as_ref().map(|it| self.pool_change(&view, Some(it)));
        let mut new = yard_convert::provisioning(provider, settings)?;
        // A client that does not know the limit must not remove it.
        if settings.keep_limit.is_none() {
            let old = view
                .state
                .pools
                .find(&request.pool)
                .and_then(|id| view.state.managed_pools.get(&id));
            new.keep_ms_max = old.and_then(|old| old.settings.keep_ms_max);
        }
        let command = ProvisionCommand::Configure {
            create: create.transpose()?.map(Box::new),
            settings: Box::new(new),
            pool: request.pool,
            initial: request.initial,
            remeasure: (request.remeasure && have >= BUDGETS).then_some(true),
        };
        self.changed(who, &request.request_id, Command::Provision(command)).await
    }

    /// A managed pool with the fields that lists omit; none for any other pool.
    pub(super) async fn managed_pool(&self, view: &View, id: PoolId) -> Option<v1::ManagedPool> {
        let state = &view.state;
        let pool = view.state.managed_pools.get(&id)?;
        let machines = state.machines_of(id).map(|(_, machine)| machine);
        let stuck = machines.filter(|it| it.unsaved.is_some() || it.retrying.is_some());
        let stuck = stuck.take(STUCK_MACHINES_MAX).map(|it| view.machine(it)).collect();
        let unknown = state.services.get(&pool.settings.provider).into_iter();
        let unknown = unknown.flat_map(|service| &service.unknown_machines);
        let with_job = |gang: &GangFailures| v1::FailedOrders {
            job_id: view.sees_job(gang.job).then_some(gang.job.0),
            ..yard_convert::failed_orders(gang, view.now_ms())
        };
        let details = v1::ManagedPool {
            errors: pool.errors.iter().map(|it| yard_convert::machine_error(it, false)).collect(),
            stuck,
            failed_gangs: state.waiting_failed_gangs(id).map(with_job).collect(),
            budgets: yard_convert::budgets(state, view.stamp(), |scope| {
                scope == BudgetScope::Pool(id)
            }),
            unknown_vms: unknown.map(ToString::to_string).collect(),
            ..yard_convert::managed_pool(state, id, view.now_ms())?
        };
        let min = pool.settings.min;
        let max = pool.settings.max;
        let target = if min == max { Some(max) } else { self.pool_target(view, id).await };
        Some(v1::ManagedPool { target: target.map(|it| it.clamp(min, max)), ..details })
    }

    /// The machines that stay, and those that the autoscaler would order now. None if too many dry
    /// runs are in progress: the rest of the status is still useful.
    async fn pool_target(&self, view: &View, id: PoolId) -> Option<u32> {
        let state = view.state.clone();
        let now_ms = view.now_ms();
        let permit = self.dry_runs.enter().await.ok()?;
        let work = move || -> std::io::Result<u32> {
            let _permit = permit;
            let staying = state.machines_of(id).filter(|(_, it)| it.counts_toward_min()).count();
            let requests = yard_autoscaler::decide(&state, now_ms).requests;
            let due = requests.iter().filter(|it| it.pool == id).map(|it| it.count);
            Ok(due.fold(u32::try_from(staying).unwrap_or(u32::MAX), u32::saturating_add))
        };
        run_blocking(&*self.env, work).await.ok()
    }
}

/// The provider service with a name. The error lists the providers that exist.
fn provider_named(state: &State, name: &str) -> Result<PrincipalId, Refusal> {
    let providers = state.services.iter().filter(|(_, it)| it.kind == ServiceKind::Provider);
    let providers = providers.filter_map(|(id, _)| Some((*id, &*state.principals.get(*id)?.name)));
    let providers: Vec<(PrincipalId, &str)> = providers.collect();
    if let Some((id, _)) = providers.iter().find(|(_, known)| *known == name) {
        return Ok(*id);
    }
    let known = match providers.iter().map(|(_, name)| *name).collect::<Vec<_>>().join(", ") {
        names if names.is_empty() => "the cluster has none".into(),
        names => format!("the cluster has {names}"),
    };
    let name: String = name.chars().take(100).collect();
    let message = format!(
        "there is no provider {name:?}; {known}; an admin adds one with \
         `yard service add NAME --kind provider`"
    );
    Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
}
