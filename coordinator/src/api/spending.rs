//! The gRPC service for costs and budgets.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use yard_core::command::{Command, Role};
use yard_core::provision::{
    BudgetKey, BudgetScope, BudgetSettings, CostKey, ProvisionCommand, UNDATED_DAY,
};
use yard_core::state::State;
use yard_proto::v1;
use yard_proto::v1::spending_service_server::SpendingService;

/// The warning threshold of a budget that is set without one.
const WARN_PERCENT_DEFAULT: u32 = 80;
/// The most characters of a webhook name that an error message shows.
const SHOWN_NAME_CHARS_MAX: usize = 100;

// Each line maps an RPC to its handler below. The empty brackets mean that no RPC returns a stream.
serve!(SpendingService [] {
    get_costs: v1::GetCostsRequest => v1::GetCostsResponse = cost_report;
    list_budgets: v1::ListBudgetsRequest => v1::ListBudgetsResponse = visible_budgets;
    set_budget: v1::SetBudgetRequest => v1::Changed = change_budget;
});

impl Api {
    async fn cost_report(
        &self,
        caller: &ApiCaller,
        request: v1::GetCostsRequest,
    ) -> Result<v1::GetCostsResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let sees_only_own_workspaces = !view.has_cluster_role(Role::Viewer);
        let is_visible = |key: &CostKey| {
            !sees_only_own_workspaces
                || view
                    .state
                    .workspaces
                    .find(&key.workspace)
                    .is_some_and(|id| view.can_see_workspace(id))
        };
        // `UNDATED_DAY` precedes every real day, so these are the rows of all days.
        let visible_cost_rows =
            || view.state.spending.costs.rows_since(UNDATED_DAY).filter(|(key, _)| is_visible(key));
        // The `pool_id` and `workspace` lookups only reject unknown names. They are skipped for a
        // name with recorded costs, so that the costs of a removed pool or workspace can still be
        // queried.
        if !request.pool.is_empty()
            && !visible_cost_rows().any(|(key, _)| *key.pool == *request.pool)
        {
            yard_convert::pool_id(&view.state, &request.pool)?;
        }
        let workspace = request.workspace.as_str();
        if !workspace.is_empty()
            && !visible_cost_rows().any(|(key, _)| *key.workspace == *workspace)
        {
            view.workspace(workspace)?;
        }
        let report = yard_convert::cost_report(&view.state, view.now_stamp(), &request, is_visible);
        Ok(v1::GetCostsResponse { partial: sees_only_own_workspaces, ..report })
    }

    async fn visible_budgets(
        &self,
        caller: &ApiCaller,
        _: v1::ListBudgetsRequest,
    ) -> Result<v1::ListBudgetsResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let is_visible = |scope| match scope {
            BudgetScope::Pool(_) => true,
            BudgetScope::Workspace(id) => view.can_see_workspace(id),
        };
        let budgets =
            yard_convert::budgets_with_spending(&view.state, view.now_stamp(), is_visible);
        Ok(v1::ListBudgetsResponse { budgets, now: view.now_proto() })
    }

    async fn change_budget(
        &self,
        caller: &ApiCaller,
        request: v1::SetBudgetRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let key = resolve_budget_key(&view, &request.key.unwrap_or_default())?;
        if let BudgetScope::Pool(id) = key.scope
            && let Some(pool) = view.state.managed_pools.get(&id)
            && request.settings.is_some()
            && !pool.settings.is_priced()
        {
            return Err(unpriced_pool_error("pool", &view.state.pools[id].name));
        }
        let settings =
            request.settings.map(|requested| budget_settings(&view.state, "webhook", &requested));
        let command = ProvisionCommand::SetBudget(key, settings.transpose()?);
        self.write_and_acknowledge(caller, &request.request_id, Command::Provision(command)).await
    }
}

fn resolve_budget_key(view: &View, key: &v1::BudgetKey) -> Result<BudgetKey, Refusal> {
    let scope = match (key.pool.as_str(), key.workspace.as_str()) {
        ("", "") => return Err(Refusal::invalid("key", "required; name a pool or a workspace")),
        (pool, "") => BudgetScope::Pool(yard_convert::pool_id(&view.state, pool)?),
        ("", workspace) => BudgetScope::Workspace(view.workspace(workspace)?),
        (_, _) => return Err(Refusal::invalid("key", "name a pool or a workspace, not both")),
    };
    Ok(BudgetKey { scope, period: yard_convert::budget_period(key)? })
}

/// The refusal of a budget for the pool `name`, which has no price.
pub(super) fn unpriced_pool_error(field: &str, name: &str) -> Refusal {
    let problem = format!(
        "pool {name} has no price, so it would never reach a budget; first run \
         `yard pool set {name} --price PRICE`"
    );
    Refusal::invalid(field, &problem)
}

/// Converts the settings of a budget. Refuses an unknown webhook, and names `webhook_field` then.
pub(super) fn budget_settings(
    state: &State,
    webhook_field: &str,
    requested: &v1::BudgetSettings,
) -> Result<BudgetSettings, Refusal> {
    let webhooks = &state.outbox.webhooks;
    if !requested.webhook.is_empty() && !webhooks.contains(&requested.webhook) {
        let names: Vec<&str> = webhooks.iter().map(|(name, _)| name.as_str()).collect();
        let fix = if names.is_empty() {
            "define webhooks in the configuration of `yard portal`".into()
        } else {
            format!("use one of: {}", names.join(", "))
        };
        let name: String = requested.webhook.chars().take(SHOWN_NAME_CHARS_MAX).collect();
        return Err(Refusal::invalid(
            webhook_field,
            &format!("there is no webhook {name:?}; {fix}"),
        ));
    }
    let has_warn_percent = requested.warn_percent > 0;
    Ok(BudgetSettings {
        limit_micros: requested.limit_micros,
        warn_percent: if has_warn_percent { requested.warn_percent } else { WARN_PERCENT_DEFAULT },
        stops_jobs: requested.stops_jobs,
        webhook: (!requested.webhook.is_empty()).then(|| requested.webhook.as_str().into()),
    })
}
