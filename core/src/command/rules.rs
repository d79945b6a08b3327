//! The preconditions of each command: who may issue it, which feature level it needs, and whether
//! it adds new work. They are in one table, so that a new command must define all three.
//!
//! A coordinator exits when it meets a command that it cannot decode, so no command may be written
//! to the log before all coordinators support it. Proposers look up the required level here, and
//! apply rejects a command that was proposed anyway (docs/adr/0014).

use super::capability;
use super::{
    Access, Cluster, Command, Holder, Inventory, JobCommand, NodeCommand, PoolChange, Role, Scope,
};
use crate::agent::Report;
use crate::feature;
use crate::job::JobPlan;
use crate::portal::PortalCommand;
use crate::provision::{ProvisionCommand, Reason, ServiceKind};
use crate::sharing::SharingCommand;
use yard_common::id::{FeatureLevel, JobId, NodeId, PrincipalId, TokenId, WorkspaceId};
use yard_common::spec::volume::{Volume, VolumeKind};

/// The actors that may issue a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The leader itself.
    Leader,
    /// A caller that presents a token, which the command itself verifies.
    Bearer,
    /// The agent of this node.
    Agent(NodeId),
    /// The agent of this node, or an operator of the cluster.
    AgentOrOperator(NodeId),
    /// The leader, or an operator of the cluster.
    LeaderOrOperator,
    /// A service of this kind.
    Service(ServiceKind),
    /// A user with this role in the whole cluster.
    Cluster(Role),
    /// A user with this role in this workspace, or in the whole cluster.
    Workspace(Role, WorkspaceId),
    /// The job's owner, while still a user of its workspace, or an operator of that workspace.
    Job(JobId),
    /// The job's owner, while still a user of its workspace, or an admin of that workspace. An
    /// operator is not enough, because access to the ranks means acting as the job's owner.
    Interact(JobId),
    /// An actor that would be allowed to create this token.
    Token(TokenId),
    /// This user, or the portal if the user has signed in through it.
    Session(PrincipalId),
}

/// The preconditions of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Who may issue the command.
    pub(crate) need: Need,
    /// The feature level that the command needs. If a field is set that older coordinators would
    /// skip, this is the level that introduced the field.
    pub level: FeatureLevel,
    /// Whether the command adds work or data, and so is refused while a coordinator's disk is
    /// nearly full. Commands that only stop, remove or maintain something add none.
    pub is_new_work: bool,
}

// The most common preconditions, by who may issue the command. They need no feature level, and add
// no work.
const LEADER: Rule = Rule::of(Need::Leader);
const BEARER: Rule = Rule::of(Need::Bearer);
const ADMIN: Rule = Rule::of(Need::Cluster(Role::Admin));
const OPERATOR: Rule = Rule::of(Need::Cluster(Role::Operator));

impl Rule {
    const fn of(required_actor: Need) -> Rule {
        Rule { need: required_actor, level: feature::INITIAL, is_new_work: false }
    }

    const fn since(self, level: FeatureLevel) -> Rule {
        Rule { level, ..self }
    }

    const fn new_work(self) -> Rule {
        Rule { is_new_work: true, ..self }
    }
}

/// The feature level that the cluster must have for a command.
#[must_use]
pub fn requires(command: &Command) -> FeatureLevel {
    rule(command).level
}

/// Looks up the preconditions of a command.
#[must_use]
pub fn rule(command: &Command) -> Rule {
    match command {
        Command::Sharing(SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_)) => {
            LEADER.since(feature::SHARING)
        }
        Command::Sharing(_) => OPERATOR.since(feature::SHARING),
        Command::Plan(plan) if plan.decisions.is_some() => {
            LEADER.new_work().since(feature::SHARING)
        }
        Command::Plan(plan) if plan.more_nodes.is_some() => {
            LEADER.new_work().since(feature::RECOVERY)
        }
        Command::Plan(_) => LEADER.new_work(),
        Command::Report(report) => {
            let levels = report.reports.iter().map(Report::requires);
            Rule::of(Need::Agent(report.node)).since(levels.max().unwrap_or(feature::INITIAL))
        }
        Command::Cluster(command) => of_cluster(command),
        Command::Access(command) => of_access(command),
        Command::Holder(command) => of_holder(command),
        Command::Node(command) => of_node(command),
        Command::Job(command) => of_job(command),
        Command::Portal(PortalCommand::SetSso(..)) => ADMIN.since(feature::PORTAL),
        Command::Portal(PortalCommand::LinkSubject(..)) => ADMIN.since(feature::BUDGETS),
        Command::Portal(PortalCommand::SignIn(sign_in)) if sign_in.link.is_some() => {
            Rule::of(Need::Service(ServiceKind::Portal)).since(feature::BUDGETS)
        }
        Command::Portal(_) => Rule::of(Need::Service(ServiceKind::Portal)).since(feature::PORTAL),
        Command::Provision(ProvisionCommand::AddService { kind: ServiceKind::Portal, .. }) => {
            ADMIN.new_work().since(feature::PORTAL)
        }
        Command::Provision(command) if needs_budgets(command) => {
            of_provision(command).since(feature::BUDGETS)
        }
        Command::Provision(command @ ProvisionCommand::Configure { create, settings, .. })
            if settings.fallback.is_some()
                || settings.shapes.iter().any(|shape| shape.fallback_price_micros.is_some())
                || create.as_ref().is_some_and(|pool| pool.networks.is_some()) =>
        {
            of_provision(command).since(feature::PORTAL)
        }
        Command::Provision(command) => of_provision(command).since(feature::PROVISIONING),
    }
}

/// Whether a command, or a field that it sets, was introduced with the feature level `BUDGETS`.
fn needs_budgets(command: &ProvisionCommand) -> bool {
    if let ProvisionCommand::Configure { settings, remeasure, .. } = command {
        return remeasure.is_some() || settings.keep_ms_max.is_some();
    }
    if let ProvisionCommand::Order(order) = command {
        return order.workspace.is_some();
    }
    matches!(
        command,
        ProvisionCommand::SetBudget(..)
            | ProvisionCommand::AcknowledgeAlert(..)
            | ProvisionCommand::DeleteUnknown(..)
            | ProvisionCommand::Drain { reason: Reason::KeptTooLong, .. }
            | ProvisionCommand::Delete { reason: Reason::KeptTooLong, .. }
    )
}

fn of_provision(command: &ProvisionCommand) -> Rule {
    match command {
        ProvisionCommand::AddService { .. } => ADMIN.new_work(),
        ProvisionCommand::RemoveService(_) => ADMIN,
        ProvisionCommand::Configure { create: Some(_), .. } => OPERATOR.new_work(),
        // Not new work: scaling in must be possible even if a coordinator's disk is nearly full.
        ProvisionCommand::Configure { create: None, .. } => OPERATOR,
        ProvisionCommand::Forget(_)
        | ProvisionCommand::DeleteUnknown(..)
        | ProvisionCommand::SetBudget(..) => OPERATOR,
        ProvisionCommand::AcknowledgeAlert(..) => Rule::of(Need::Service(ServiceKind::Portal)),
        ProvisionCommand::Order(_) => LEADER.new_work(),
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::Keep(_)
        | ProvisionCommand::Reboot(..) => LEADER,
        ProvisionCommand::Drain { .. } | ProvisionCommand::Delete { .. } => {
            Rule::of(Need::LeaderOrOperator)
        }
        ProvisionCommand::Observe(_) => Rule::of(Need::Service(ServiceKind::Provider)),
    }
}

fn of_cluster(command: &Cluster) -> Rule {
    match command {
        Cluster::Initialise { .. } => LEADER.new_work(),
        // Levels are raised one at a time, because each step may migrate the state.
        Cluster::RaiseFeatureLevel(raise) => {
            let previous_level = FeatureLevel(raise.level.0.saturating_sub(1));
            LEADER.since(previous_level)
        }
        Cluster::LeaderStarted
        | Cluster::Tick
        | Cluster::Restored { .. }
        | Cluster::Members { .. }
        | Cluster::MemberLeft(_) => LEADER,
        Cluster::CallRoll { .. } => LEADER.since(feature::RECOVERY),
        Cluster::AddMember(_) | Cluster::RemoveMember(_) => ADMIN,
    }
}

fn of_access(command: &Access) -> Rule {
    match command {
        Access::AddUser { .. } => ADMIN.new_work(),
        Access::SetUser { .. } | Access::DisableUser { .. } | Access::Revoke { .. } => ADMIN,
        Access::RevokeUser(_) => ADMIN.since(feature::USER_QUOTAS),
        Access::AddToken { scope: Scope::Session { user, .. }, .. } => {
            Rule::of(Need::Session(*user)).since(feature::PORTAL)
        }
        Access::AddToken { scope: Scope::Sso { .. }, .. } => {
            ADMIN.new_work().since(feature::BUDGETS)
        }
        Access::AddToken { scope, .. } => Rule::of(Need::of_token(*scope)).new_work(),
        Access::DropToken(token) => Rule::of(Need::Token(*token)),
        // Not new work: freeing disk space may first require a login or a join.
        Access::RedeemLogin { .. } | Access::JoinMember { .. } => BEARER,
        Access::PutSecret { workspace, .. } => {
            Rule::of(Need::Workspace(Role::Admin, *workspace)).new_work()
        }
        Access::DropSecret { workspace, .. } => Rule::of(Need::Workspace(Role::Admin, *workspace)),
        Access::PutRegistryLogin { .. } => OPERATOR.new_work().since(feature::IMAGES),
        Access::DropRegistryLogin(_) => OPERATOR.since(feature::IMAGES),
    }
}

impl Need {
    /// The actors that may create a token with this scope.
    pub(crate) fn of_token(scope: Scope) -> Need {
        match scope {
            Scope::Join(_) | Scope::Renew(_) => Need::Cluster(Role::Operator),
            Scope::Login(_) | Scope::Session { .. } | Scope::Sso { .. } | Scope::Member => {
                Need::Cluster(Role::Admin)
            }
        }
    }
}

fn of_holder(command: &Holder) -> Rule {
    match command {
        Holder::AddWorkspace(_) => ADMIN.new_work(),
        Holder::RemoveWorkspace(_) | Holder::SetSetting(..) => ADMIN,
        // Needs an admin, because a setup runs as root on nodes whose agents run as root.
        Holder::SetSetup(_, Some(_)) => ADMIN.new_work(),
        Holder::SetSetup(_, None) => ADMIN,
        Holder::AddPool(_, config) => OPERATOR.new_work().since(level_of_pool(config)),
        Holder::SetPool(_, config) => OPERATOR.since(level_of_pool(config)),
        // A volume can expose any path of a node, so a workspace role is not enough.
        Holder::AddMount { definition, .. } | Holder::SetMount(_, definition) => {
            OPERATOR.new_work().since(level_of_volume(definition))
        }
        Holder::AddQueue(_, config) if config.policy.is_some() => {
            OPERATOR.new_work().since(feature::SHARING)
        }
        Holder::SetQueue(_, config) if config.policy.is_some() => OPERATOR.since(feature::SHARING),
        Holder::AddQueue(_, config) if config.capacity_order.is_some() => {
            OPERATOR.new_work().since(feature::PROVISIONING)
        }
        Holder::SetQueue(_, config) if config.capacity_order.is_some() => {
            OPERATOR.since(feature::PROVISIONING)
        }
        Holder::AddQueue(..) => OPERATOR.new_work(),
        Holder::SetLimit(_, Some(quota)) if quota.job_bytes.is_some() => {
            OPERATOR.since(feature::USER_QUOTAS)
        }
        Holder::SetLimit(..)
        | Holder::RemovePool(_)
        | Holder::SetQueue(..)
        | Holder::RemoveQueue(_)
        | Holder::RemoveMount(_) => OPERATOR,
    }
}

/// The feature level that a volume needs. An older leader could not read its definition.
fn level_of_volume(definition: &str) -> FeatureLevel {
    match Volume::read(definition) {
        Ok(volume) if volume.has_tuning_options() => feature::OPERATIONS,
        Ok(volume) if volume.public || volume.kind == VolumeKind::Node => feature::FILE_SERVERS,
        Ok(volume) if !volume.is_old() => feature::POOL_VOLUMES,
        Ok(_) | Err(_) => feature::INITIAL,
    }
}

/// The feature level that introduced the newest field that a pool's configuration sets.
fn level_of_pool(config: &PoolChange) -> FeatureLevel {
    if config.networks.is_some() {
        return feature::PORTAL;
    }
    if config.image.is_some() || config.preload.is_some() {
        return feature::IMAGES;
    }
    if config.fence_ms.is_some() || config.isolation.is_some() {
        return feature::RECOVERY;
    }
    // Clearing these lists needs no level: it changes nothing in a cluster that could not set them.
    let has_required_mounts = config.needs.as_ref().is_some_and(|paths| !paths.is_empty());
    let has_volumes = config.mounts.as_ref().is_some_and(|volumes| !volumes.is_empty());
    if has_volumes {
        feature::POOL_VOLUMES
    } else if has_required_mounts {
        feature::REQUIRED_PATHS
    } else {
        feature::INITIAL
    }
}

fn of_node(command: &NodeCommand) -> Rule {
    match command {
        NodeCommand::Join { inventory, .. } => {
            BEARER.new_work().since(level_of_inventory(inventory))
        }
        NodeCommand::Update { node, inventory } => {
            Rule::of(Need::Agent(*node)).since(level_of_inventory(inventory))
        }
        NodeCommand::Maintenance { node, .. } | NodeCommand::Back(node) => {
            Rule::of(Need::AgentOrOperator(*node))
        }
        NodeCommand::GoesDown { node, .. } => {
            Rule::of(Need::AgentOrOperator(*node)).since(feature::NODE_FAULTS)
        }
        NodeCommand::Notice { node, .. } => {
            Rule::of(Need::AgentOrOperator(*node)).since(feature::RECOVERY)
        }
        NodeCommand::PinImage { node, .. } => Rule::of(Need::Agent(*node)).since(feature::IMAGES),
        NodeCommand::Suspect { .. }
        | NodeCommand::Lost(_)
        | NodeCommand::Returned { .. }
        | NodeCommand::Lift(_) => LEADER,
        NodeCommand::Drain { .. }
        | NodeCommand::Undrain(_)
        | NodeCommand::ConfirmDead(_)
        | NodeCommand::Remove(_)
        | NodeCommand::DrainGpu { .. }
        | NodeCommand::UndrainGpu { .. }
        | NodeCommand::Check(_) => OPERATOR,
    }
}

fn level_of_inventory(inventory: &Inventory) -> FeatureLevel {
    if inventory.evacuation.is_some() {
        return feature::PROVISIONING;
    }
    match (&inventory.capabilities, &inventory.looked) {
        (Some(_), _) => feature::CAPABILITIES,
        (None, Some(_)) => feature::REQUIRED_PATHS,
        (None, None) => feature::INITIAL,
    }
}

fn of_job(command: &JobCommand) -> Rule {
    match command {
        JobCommand::Submit(submission) => {
            let required_actor = Need::Workspace(Role::User, submission.workspace);
            Rule::of(required_actor).new_work().since(level_of_plan(&submission.plan))
        }
        JobCommand::Replace { job, new: replacement, .. } => {
            Rule::of(Need::Job(*job)).new_work().since(level_of_plan(&replacement.plan))
        }
        JobCommand::Requeue { job, .. } | JobCommand::Resume(job) => {
            Rule::of(Need::Job(*job)).new_work()
        }
        JobCommand::Adjust { job, .. }
        | JobCommand::Cancel { job, .. }
        | JobCommand::Hold { job, .. }
        | JobCommand::Release(job)
        | JobCommand::Suspend { job, .. } => Rule::of(Need::Job(*job)),
        JobCommand::AdvanceSearch { draws: trial_parameters, .. } => {
            Rule { is_new_work: !trial_parameters.is_empty(), ..LEADER.since(feature::SEARCH) }
        }
        JobCommand::Remove(job) => Rule::of(Need::Job(*job)).since(feature::POOL_VOLUMES),
        JobCommand::Interact { job, .. } => Rule::of(Need::Interact(*job)).new_work(),
    }
}

/// The feature level that introduced the newest feature that a job uses. The checks go from the
/// newest features to the oldest.
fn level_of_plan(compiled: &JobPlan) -> FeatureLevel {
    if !compiled.any_of.is_empty() || compiled.preemptible.is_some() {
        return feature::SHARING;
    }
    if compiled.notify.is_some() {
        return feature::PORTAL;
    }
    let capabilities = || compiled.shape.place.needs.iter().flatten().map(|name| &**name);
    let spot_level = compiled.shape.place.spot.map(|_| feature::PROVISIONING);
    let progress_level = compiled.reports_progress().then_some(feature::SEARCH);
    let capability_levels = capabilities().filter_map(capability::level_of);
    if let Some(level) = capability_levels.chain(spot_level).chain(progress_level).max() {
        return level;
    }
    // An older leader would send the job to nodes without its image.
    if compiled.has_image() {
        return feature::IMAGES;
    }
    // An older leader would not wait for the job's own lease to expire, nor for a checkpoint, and
    // does not support spares.
    if compiled.isolation.lease_ms.is_some()
        || compiled.checkpoint.is_some()
        || compiled.sizing.is_some()
    {
        return feature::RECOVERY;
    }
    if compiled.locality.is_some() {
        return feature::FILE_SERVERS;
    }
    if compiled.needs.as_ref().is_some_and(|paths| paths.inputs.is_some()) {
        return feature::POOL_VOLUMES;
    }
    if capabilities().any(capability::is_volume) {
        return feature::POOL_VOLUMES;
    }
    if compiled.code.is_some() || capabilities().any(capability::is_of_data) {
        return feature::JOB_DATA;
    }
    // All alternatives have the same node selector, so checking one shape is enough.
    if compiled.shape.place.needs.is_some() {
        feature::CAPABILITIES
    } else if compiled.needs.is_some() {
        feature::REQUIRED_PATHS
    } else if compiled.retry.healthy_ms.is_some() {
        feature::NODE_FAULTS
    } else {
        feature::INITIAL
    }
}

impl JobPlan {
    /// Removes the fields that a cluster at this feature level must not commit. Older coordinators
    /// would skip them, or decide differently.
    #[must_use]
    pub fn at_level(mut self, level: FeatureLevel) -> JobPlan {
        let required_paths_level =
            if self.has_image() { feature::OPERATIONS } else { feature::REQUIRED_PATHS };
        self.needs = self.needs.filter(|_| level >= required_paths_level);
        self.locality = self.locality.filter(|_| level >= feature::FILE_SERVERS);
        // A job that requires checkpoint support keeps its checkpoint policy, so that it is
        // rejected at this level.
        let mut capabilities = self.shape.place.needs.iter().flatten();
        if level < feature::RECOVERY && !capabilities.any(|name| **name == *capability::CHECKPOINT)
        {
            self.checkpoint = None;
        }
        if let Some(paths) = self.needs.as_mut().filter(|_| level < feature::POOL_VOLUMES) {
            paths.inputs = None;
        }
        let is_supported = |name: &str| {
            (level >= feature::POOL_VOLUMES || !capability::is_volume(name))
                && name != capability::CHECKPOINT_TASKS
        };
        if level < feature::RESULTS {
            for shape in std::iter::once(&mut self.shape).chain(&mut self.any_of) {
                let capabilities = shape.place.needs.take();
                let supported =
                    capabilities.into_iter().flatten().filter(|name| is_supported(name));
                let supported: Vec<Box<str>> = supported.collect();
                shape.place.needs = (!supported.is_empty()).then_some(supported);
            }
        }
        self
    }
}
