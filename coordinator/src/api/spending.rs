//! The calls about costs and budgets.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use yard_core::command::{Command, Rejection, Role};
use yard_core::feature::BUDGETS;
use yard_core::provision::{
    BudgetKey, BudgetScope, BudgetSettings, CostKey, ProvisionCommand, UNDATED,
};
use yard_core::state::State;
use yard_proto::v1;
use yard_proto::v1::spending_service_server::SpendingService;

/// The warning threshold of a budget that is set without one.
const WARN_PERCENT_DEFAULT: u32 = 80;

serve!(SpendingService [] {
    get_costs: v1::GetCostsRequest => v1::GetCostsResponse = cost_report;
    list_budgets: v1::ListBudgetsRequest => v1::ListBudgetsResponse = budgets;
    set_budget: v1::SetBudgetRequest => v1::Changed = change_budget;
});

impl Api {
    async fn cost_report(
        &self,
        who: &ApiCaller,
        request: v1::GetCostsRequest,
    ) -> Result<v1::GetCostsResponse, Refusal> {
        let view = self.view(who, None).await?;
        check_level(&view.state)?;
        let partial = !view.has_everywhere(Role::Viewer);
        let is_visible = |key: &CostKey| {
            !partial || view.state.workspaces.find(&key.workspace).is_some_and(|id| view.sees(id))
        };
        // A pool or a workspace that was removed is still known by its costs.
        let rows = || view.state.spending.costs.since(UNDATED).filter(|(key, _)| is_visible(key));
        if !request.pool.is_empty() && !rows().any(|(key, _)| *key.pool == *request.pool) {
            yard_convert::pool_id(&view.state, &request.pool)?;
        }
        let workspace = request.workspace.as_str();
        if !workspace.is_empty() && !rows().any(|(key, _)| *key.workspace == *workspace) {
            view.workspace(workspace)?;
        }
        let report = yard_convert::cost_report(&view.state, view.stamp(), &request, is_visible);
        Ok(v1::GetCostsResponse { partial, ..report })
    }

    async fn budgets(
        &self,
        who: &ApiCaller,
        _: v1::ListBudgetsRequest,
    ) -> Result<v1::ListBudgetsResponse, Refusal> {
        let view = self.view(who, None).await?;
        let is_visible = |scope| match scope {
            BudgetScope::Pool(_) => true,
            BudgetScope::Workspace(id) => view.sees(id),
        };
        let budgets = yard_convert::budgets(&view.state, view.stamp(), is_visible);
        Ok(v1::ListBudgetsResponse { budgets, now: view.now() })
    }

    async fn change_budget(
        &self,
        who: &ApiCaller,
        request: v1::SetBudgetRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        check_level(&view.state)?;
        let key = budget_key(&view, &request.key.unwrap_or_default())?;
        let settings = request.settings.map(|given| budget_settings(&view.state, key, &given));
        let command = ProvisionCommand::SetBudget(key, settings.transpose()?);
        self.changed(who, &request.request_id, Command::Provision(command)).await
    }
}

/// Below this level nothing is metered, and an empty report would mislead.
fn check_level(state: &State) -> Result<(), Refusal> {
    let have = state.feature_level;
    if have < BUDGETS {
        return Err(Rejection::FeatureLevelTooLow { needed: BUDGETS, have }.into());
    }
    Ok(())
}

fn budget_key(view: &View, key: &v1::BudgetKey) -> Result<BudgetKey, Refusal> {
    let scope = match (key.pool.as_str(), key.workspace.as_str()) {
        ("", "") => return Err(Refusal::invalid("key", "required; name a pool or a workspace")),
        (pool, "") => BudgetScope::Pool(yard_convert::pool_id(&view.state, pool)?),
        ("", workspace) => BudgetScope::Workspace(view.workspace(workspace)?),
        (_, _) => return Err(Refusal::invalid("key", "name a pool or a workspace, not both")),
    };
    Ok(BudgetKey { scope, period: yard_convert::budget_period(key)? })
}

/// Refuses settings that would have no effect.
fn budget_settings(
    state: &State,
    key: BudgetKey,
    given: &v1::BudgetSettings,
) -> Result<BudgetSettings, Refusal> {
    if let BudgetScope::Pool(id) = key.scope
        && state.managed_pools.get(&id).is_some_and(|pool| !pool.settings.is_priced())
    {
        let name = &state.pools[id].name;
        let problem = format!(
            "pool {name} has no price, so it would never reach a budget; first run \
             `yard pool set {name} --price PRICE`"
        );
        return Err(Refusal::invalid("pool", &problem));
    }
    let webhooks = &state.outbox.webhooks;
    if !given.webhook.is_empty() && !webhooks.contains(&given.webhook) {
        let names: Vec<&str> = webhooks.iter().map(|(name, _)| name.as_str()).collect();
        let fix = if names.is_empty() {
            "define webhooks in the configuration of `yard portal`".into()
        } else {
            format!("use one of: {}", names.join(", "))
        };
        let name: String = given.webhook.chars().take(100).collect();
        return Err(Refusal::invalid("webhook", &format!("there is no webhook {name:?}; {fix}")));
    }
    let has_threshold = given.warn_percent > 0;
    Ok(BudgetSettings {
        limit_micros: given.limit_micros,
        warn_percent: if has_threshold { given.warn_percent } else { WARN_PERCENT_DEFAULT },
        stops_jobs: given.stops_jobs,
        webhook: (!given.webhook.is_empty()).then(|| given.webhook.as_str().into()),
    })
}
