//! The settings that a command changes, as text. Each setting is selected explicitly, so that no
//! secret reaches the audit log.

use super::describe::{roles_text, truncate_text};
use yard_common::format_duration;
use yard_common::id::{PoolId, QueueId, WorkspaceId};
use yard_convert::ToProto;
use yard_core::command::{AccessCommand, Command, ConfigCommand, JobCommand, QuotaScope};
use yard_core::provision::{
    BudgetKey, BudgetPeriod, BudgetScope, ProvisionCommand, ProvisioningSettings,
};
use yard_core::sharing::SharingCommand;
use yard_core::state::State;
use yard_present::view::managed_pool::describe_resources;
use yard_present::{json, text};

/// The names and values of the settings that are set.
#[derive(Default)]
pub(super) struct Settings(Vec<(String, String)>);

/// The settings in `state` of the object that `command` configures, which are empty if the object
/// does not exist. `None` for a command that configures nothing.
pub(super) fn of_target(state: &State, command: &Command) -> Option<Settings> {
    let mut settings = Settings::default();
    match command {
        Command::Config(ConfigCommand::AddPool(name, _))
        | Command::Provision(ProvisionCommand::ConfigurePool { pool: name, .. }) => {
            settings.add_pool(state, state.pools.find(name));
        }
        Command::Provision(ProvisionCommand::ChangePool(change)) => {
            settings.add_pool(state, state.pools.find(&change.pool));
        }
        Command::Config(ConfigCommand::SetPool(id, _) | ConfigCommand::SetPoolSetup(id, _)) => {
            settings.add_pool(state, Some(*id));
        }
        Command::Provision(ProvisionCommand::SetBudget(key, _)) => settings.add_budget(state, *key),
        Command::Config(ConfigCommand::AddQueue(name, _)) => {
            settings.add_queue(state, state.queues.find(name));
        }
        Command::Config(ConfigCommand::SetQueue(id, _)) => settings.add_queue(state, Some(*id)),
        Command::Config(ConfigCommand::SetQuota(scope, _))
        | Command::Sharing(SharingCommand::SetModelQuota { scope, .. }) => {
            settings.add_quota(state, *scope);
        }
        Command::Sharing(
            SharingCommand::SetEntitlement(workspace, _)
            | SharingCommand::SetModelGuarantee { workspace, .. },
        ) => settings.add_share(state, *workspace),
        Command::Sharing(SharingCommand::Configure(_)) => {
            settings.add("half-life", format_duration(state.sharing.settings.half_life_ms));
            settings.add("topology", state.sharing.settings.topology_labels.join(", "));
        }
        Command::Config(ConfigCommand::SetClusterSetting(name, _)) => {
            settings.add_some("value", state.settings.get(&name.as_str().into()));
        }
        Command::Config(ConfigCommand::SetVolume(id, _)) => {
            settings.add_some("definition", state.volumes.get(*id).map(|it| &it.definition));
        }
        Command::Access(AccessCommand::SetUser { user, .. }) => {
            let user = state.principals.get(*user)?;
            settings.add("roles", roles_text(state, &user.role_grants));
            settings.add_some("Unix account", user.unix_login.as_ref());
        }
        Command::Job(JobCommand::Adjust { job, .. }) => {
            let job = &state.jobs.get(*job)?.compiled;
            settings.add("priority", job.priority);
            settings.add_some("time limit", job.time_limit_ms.map(format_duration));
            settings.add_some("max running", job.array.as_ref().and_then(|it| it.running_max));
        }
        _ => return None,
    }
    Some(settings)
}

impl Settings {
    /// Lists the differences from `old`, such as `idle: 10m -> 5s; price: 3.06 -> none`.
    pub(super) fn changes_from(&self, old: &Settings) -> String {
        let removed = old.0.iter().filter(|(name, _)| self.value(name).is_none());
        let describe = |(name, _): &(String, String)| {
            let [old, new] = [old, self].map(|settings| settings.value(name).unwrap_or("none"));
            (old != new)
                .then(|| format!("{name}: {} -> {}", truncate_text(old), truncate_text(new)))
        };
        let changes: Vec<String> = self.0.iter().chain(removed).filter_map(describe).collect();
        if changes.is_empty() { "no setting changed".into() } else { changes.join("; ") }
    }

    /// Lists the settings of a new object.
    pub(super) fn list(&self) -> String {
        let entries =
            self.0.iter().map(|(name, value)| format!("{name}: {}", truncate_text(value)));
        entries.collect::<Vec<_>>().join("; ")
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    fn add(&mut self, name: &str, value: impl ToString) {
        self.add_some(name, Some(value));
    }

    fn add_some(&mut self, name: &str, value: Option<impl ToString>) {
        let value = value.map(|value| value.to_string()).filter(|text| !text.is_empty());
        self.0.extend(value.map(|value| (name.into(), value)));
    }

    fn add_duration(&mut self, name: &str, duration_ms: Option<u64>) {
        self.add_some(name, duration_ms.map(format_duration));
    }

    fn add_pool(&mut self, state: &State, id: Option<PoolId>) {
        let Some((id, record)) = id.and_then(|id| Some((id, state.pools.get(id)?))) else { return };
        let pool = json::Pool::from(&yard_convert::pool_to_proto(state, id, record));
        let mounts =
            pool.mounts.iter().map(|it| format!("{}/{}:{}", it.workspace, it.name, it.path));
        self.add("description", pool.description);
        self.add_duration("lease", Some(pool.lease_ms).filter(|lease_ms| *lease_ms > 0));
        self.add_duration("fence", pool.fence_ms);
        self.add_some("isolation", pool.isolation);
        self.add("needs", pool.needs.join(", "));
        self.add("mounts", mounts.collect::<Vec<_>>().join(", "));
        self.add("allowed networks", pool.allow_networks.join(", "));
        self.add("denied networks", pool.deny_networks.join(", "));
        self.add_some("image", pool.image);
        self.add("preload", pool.preload.join(", "));
        // The script's text may contain a secret.
        let revision = record.setup.as_ref().map(|_| record.setup_id.revision);
        self.add_some("setup", revision.map(|revision| format!("revision {revision}")));
        if let Some(managed) = state.managed_pools.get(&id) {
            self.add_provisioning(state, &managed.settings);
        }
        for period in BudgetPeriod::ALL {
            self.add_budget(state, BudgetKey { scope: BudgetScope::Pool(id), period });
        }
    }

    fn add_provisioning(&mut self, state: &State, settings: &ProvisioningSettings) {
        let shapes: Vec<&str> = settings.shapes.iter().map(|shape| &*shape.name).collect();
        self.add_some("provider", state.principals.get(settings.provider).map(|it| &it.name));
        self.add("shapes", shapes.join(", "));
        for shape in &settings.shapes {
            let name = |setting: &str| format!("{setting} of {}", shape.name);
            let resources = shape.resources.as_ref().map(|it| describe_resources(&it.to_proto()));
            self.add_some(&name("resources"), resources);
            self.add_some(&name("price"), shape.hourly_price_micros.map(text::price));
            self.add_some(&name("fallback price"), shape.fallback_price_micros.map(text::price));
        }
        self.add("zones", settings.zones.join(", "));
        self.add(
            "capacity",
            text::capacity(settings.capacity_type.to_proto().into()).to_lowercase(),
        );
        self.add_some("fallback", settings.fallback_capacity_type.map(|_| "on demand"));
        self.add("min", settings.machines_min);
        self.add("max", settings.machines_max);
        let policy = text::running_jobs(settings.drain_policy.to_proto().into());
        self.add("running jobs", policy.to_lowercase());
        self.add("idle", format_duration(settings.idle_timeout_ms));
        self.add("boot timeout", format_duration(settings.boot_timeout_ms));
        self.add_some("VM image", settings.vm_image.as_ref());
        self.add_some("accounts", settings.should_create_accounts.then_some("created"));
        self.add_duration("keep at most", settings.unsaved_data_timeout_ms);
    }

    fn add_budget(&mut self, state: &State, key: BudgetKey) {
        let Some(budget) = state.spending.budgets.get(&key) else { return };
        let settings = &budget.settings;
        let (name, period) = match key.period {
            BudgetPeriod::Day => ("daily budget", "day"),
            BudgetPeriod::Month => ("monthly budget", "month"),
        };
        self.add(name, format!("{} per {period}", text::price(settings.limit_micros)));
        self.add(&format!("{name} warning"), format!("{}%", settings.warn_percent));
        self.add_some(&format!("{name} action"), settings.stops_jobs.then_some("requeue jobs"));
        self.add_some(&format!("{name} webhook"), settings.webhook.as_ref());
    }

    fn add_queue(&mut self, state: &State, id: Option<QueueId>) {
        let Some((id, queue)) = id.and_then(|id| Some((id, state.queues.get(id)?))) else { return };
        let queue = json::Queue::from(&yard_convert::queue_to_proto(state, id, queue));
        self.add("priority", queue.priority);
        self.add("pools", queue.pools.join(", "));
        self.add("accepts jobs", queue.accepts);
        self.add("starts jobs", queue.starts);
        self.add("highest job priority", queue.job_priority_max);
        self.add_duration("default time limit", queue.time_limit_default_ms);
        self.add_duration("longest time limit", queue.time_limit_max_ms);
        self.add("preemptible", queue.preemptible);
        self.add_some("prefer", queue.capacity_order);
        let (Some(policy), Some(rules)) = (queue.policy, queue.rules) else { return };
        self.add("backfill", policy.backfill);
        self.add_some("backfill depth", policy.backfill_depth);
        self.add_some("fair share", policy.fair_share);
        self.add_duration("aging", policy.aging_ms);
        self.add_some("preemption", policy.preemption);
        self.add_duration("min run", policy.min_run_ms);
        self.add_some("idle GPU below", policy.idle_gpu_below_percent.map(|it| format!("{it}%")));
        self.add_duration("idle GPU warning", policy.idle_gpu_warn_ms);
        self.add_duration("idle GPU stop", policy.idle_gpu_stop_ms);
        self.add_some("auto-resume", policy.auto_resume);
        self.add_duration("longest stop", rules.stop_max_ms);
        self.add_duration("longest preparation", rules.prepare_max_ms);
        self.add_duration("default keep", rules.keep_default_ms);
        self.add("force preemptible", rules.force_preemptible);
        self.add("restrict owners", rules.restrict_owners);
        self.add("charge largest share", rules.charge_largest_share);
        self.add("fractional GPUs", rules.fractional_gpus);
        self.add("allowed workspaces", rules.allow_workspaces.join(", "));
        self.add("allowed users", rules.allow_users.join(", "));
    }

    fn add_quota(&mut self, state: &State, scope: QuotaScope) {
        let is_per_user = matches!(scope, QuotaScope::EachOwnerInQueue(_));
        let name = |what: &str| format!("{what}{}", if is_per_user { " per user" } else { "" });
        let quota = state.quota_table.quota(scope).copied().unwrap_or_default();
        let limit = |amount: u64| (amount > 0).then_some(amount);
        self.add_some(&name("GPUs"), quota.gpu_parts.map(text::gpus));
        self.add_some(&name("CPUs"), limit(quota.amounts.cpu_milli).map(text::cpus));
        self.add_some(&name("memory"), limit(quota.amounts.memory_bytes).map(text::bytes));
        self.add_some(&name("disk"), limit(quota.amounts.disk_bytes).map(text::bytes));
        self.add_some(&name("tasks"), quota.tasks);
        self.add_some(&name("jobs"), quota.jobs);
        self.add_some(&name("size of jobs"), quota.job_bytes.map(text::bytes));
        for quota in yard_convert::model_quotas_to_proto(state, scope) {
            self.add(&name(&format!("{} GPUs", quota.gpu_model)), text::gpus(quota.gpu_parts));
        }
    }

    fn add_share(&mut self, state: &State, workspace: WorkspaceId) {
        let guarantee = yard_convert::guarantee_to_proto(state, workspace);
        self.add("weight", state.sharing.entitlement(workspace).weight);
        self.add("guaranteed GPUs", text::gpus(guarantee.gpu_parts));
        self.add("guaranteed CPUs", text::cpus(guarantee.cpu_milli));
        for model in guarantee.models {
            self.add(&format!("guaranteed {} GPUs", model.gpu_model), text::gpus(model.gpu_parts));
        }
    }
}
