//! Serves `ChangePool`: checks all parts of a change to a pool, and commits them as one command.

use super::managed::provisioning_settings;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::api::spending::{budget_settings, unpriced_pool_error};
use std::time::Duration;
use yard_convert::FromProto;
use yard_core::command::{Command, PoolSetupScript};
use yard_core::provision::{
    BudgetPeriod, PoolChange, PoolCheck, ProvisionCommand, ProvisioningSettings, ShapeChoice,
};
use yard_core::state::State;
use yard_proto::v1;

/// How long a change waits for the provider's check of its shapes. With the time for the write,
/// this stays below the timeout of a client's call.
const SHAPE_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

impl Api {
    pub(super) async fn change_pool(
        &self,
        caller: &ApiCaller,
        request: v1::ChangePoolRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let state = &view.state;
        let name = request.pool.as_str();
        let id = if request.create { None } else { Some(yard_convert::pool_id(state, name)?) };
        let old_settings =
            id.and_then(|id| state.managed_pools.get(&id)).map(|pool| &pool.settings);
        let config = request.settings.as_ref();
        let config = config.map(|config| self.validated_pool_config(&view, Some(config)));
        let config = config.transpose()?;
        let provisioning = request.provisioning.as_ref();
        let provisioning = provisioning
            .map(|settings| provisioning_settings(state, name, settings))
            .transpose()?;
        let is_priced =
            provisioning.as_ref().or(old_settings).is_some_and(ProvisioningSettings::is_priced);
        let mut budgets = Vec::new();
        for (period, webhook_field, update) in [
            (BudgetPeriod::Day, "daily_budget.webhook", request.daily_budget),
            (BudgetPeriod::Month, "monthly_budget.webhook", request.monthly_budget),
        ] {
            let Some(v1::BudgetUpdate { settings }) = update else { continue };
            if settings.is_some() && !is_priced {
                return Err(unpriced_pool_error("price", name));
            }
            let settings =
                settings.map(|settings| budget_settings(state, webhook_field, &settings));
            budgets.push((period, settings.transpose()?));
        }
        if let Some(settings) = &provisioning {
            self.check_new_shapes(state, name, old_settings, settings).await?;
        }
        let command = ProvisionCommand::ChangePool(Box::new(PoolChange {
            pool: name.into(),
            is_new: request.create,
            config,
            replaces_setup: request.setup.is_some(),
            setup: request.setup.and_then(|update| update.setup).map(PoolSetupScript::from_proto),
            provisioning,
            initial_count: request.initial,
            should_remeasure: request.remeasure,
            budgets,
        }));
        self.write_and_acknowledge(caller, &request.request_id, Command::Provision(command)).await
    }

    /// Refuses a shape that the provider would have to describe, and rejects. Without an answer,
    /// the shapes are accepted: a pool may be configured before its provider runs.
    async fn check_new_shapes(
        &self,
        state: &State,
        name: &str,
        old_settings: Option<&ProvisioningSettings>,
        settings: &ProvisioningSettings,
    ) -> Result<(), Refusal> {
        let needs_description = |settings: &ProvisioningSettings, name: &str| {
            settings.shapes.iter().any(|shape| *shape.name == *name && shape.resources.is_none())
        };
        let old_settings = old_settings.filter(|old| old.provider == settings.provider);
        let is_new = |shape: &&ShapeChoice| {
            shape.resources.is_none()
                && !old_settings.is_some_and(|old| needs_description(old, &shape.name))
        };
        let shapes: Vec<_> = settings.shapes.iter().filter(is_new).cloned().collect();
        let settings = ProvisioningSettings { shapes, ..settings.clone() };
        // Apply rejects invalid settings, and they must not reach the provider's programs.
        let Some(cluster) = state.cluster.filter(|_| settings.is_valid()) else { return Ok(()) };
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let check = PoolCheck {
            cluster,
            name: name.into(),
            settings,
            joined_machine_count: 0,
            provider_pool_names: Vec::new(),
            only_shapes_marker: Some(true),
        };
        let response = self.run_pool_check(&check, SHAPE_CHECK_TIMEOUT).await?.unwrap_or_default();
        let is_rejection = |finding: &&v1::PoolFinding| {
            finding.subject == "shape" && finding.outcome() == v1::FindingOutcome::Failed
        };
        let Some(finding) = response.findings.iter().find(is_rejection) else { return Ok(()) };
        let problem = format!("the provider rejects it: {}", finding.message);
        Err(Refusal::invalid("shape", &problem)
            .with_cli_hint("correct --shape, or describe the shape with --resources"))
    }
}
