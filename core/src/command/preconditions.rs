//! The preconditions of each command: who may issue it, which feature level it needs, and whether
//! it adds new work. They are in one table, so that a new command must define all three.
//!
//! A coordinator exits on a command that it cannot decode, so no command may be written to the log
//! before all coordinators support it. Proposers look up the required level here, and apply rejects
//! a command that was proposed anyway (docs/adr/upgrades.md).
//!
//! A level is named after only one of the features that it added, so its name may be unrelated to a
//! command that needs it.

use super::legacy_job_level::legacy_job_level;
use super::{
    AccessCommand, ClusterCommand, Command, ConfigCommand, Inventory, JobCommand, NodeCommand,
    Plan, PoolConfig, QueueConfig, Role, TokenScope,
};
use crate::agent::Report;
use crate::feature;
use crate::job::CompiledJob;
use crate::portal::PortalCommand;
use crate::provision::{ProvisionCommand, RebootOrRemovalReason, ServiceKind};
use crate::sharing::SharingCommand;
use yard_common::id::{FeatureLevel, JobId, NodeId, PrincipalId, TokenId, WorkspaceId};
use yard_common::spec::volume::{Volume, VolumeKind};

/// The actors that may issue a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequiredActor {
    /// The leader itself.
    Leader,
    /// A caller that presents a token. The token is verified when the command is applied.
    TokenBearer,
    /// The agent of this node.
    Agent(NodeId),
    /// The agent of this node, or an operator of the cluster.
    AgentOrOperator(NodeId),
    /// The leader, or an operator of the cluster.
    LeaderOrOperator,
    /// A service of this kind.
    Service(ServiceKind),
    /// Any user who is not disabled.
    AnyUser,
    /// A user with this role in the whole cluster.
    ClusterRole(Role),
    /// A user with this role in this workspace, or in the whole cluster.
    WorkspaceRole(Role, WorkspaceId),
    /// The job's owner, while still a user of its workspace, or an operator of that workspace.
    OwnerOrOperator(JobId),
    /// The job's owner, while still a user of its workspace, or an admin of that workspace. An
    /// operator is not enough, because access to the ranks means acting as the job's owner.
    OwnerOrAdmin(JobId),
    /// An actor that may revoke this token; see [`RequiredActor::for_token_scope`].
    TokenRevoker(TokenId),
    /// This user, or the portal if the user is linked to an account of the identity provider.
    UserOrPortal(PrincipalId),
}

/// The preconditions of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preconditions {
    /// Who may issue the command.
    pub(crate) required_actor: RequiredActor,
    /// The feature level that the command needs. If the command sets a field that older
    /// coordinators would ignore when decoding, this is the level that introduced the field.
    pub required_level: FeatureLevel,
    /// Whether the command counts as new work, and so is refused while a coordinator's disk is
    /// nearly full. Commands that only stop, remove or maintain something do not count. Neither do
    /// some that add a small record, such as a reservation, a budget or a session token.
    pub is_new_work: bool,
}

// The most common preconditions, by who may issue the command. They need no feature level, and add
// no work.
const BY_LEADER: Preconditions = Preconditions::issued_by(RequiredActor::Leader);
const BY_TOKEN_BEARER: Preconditions = Preconditions::issued_by(RequiredActor::TokenBearer);
const BY_ADMIN: Preconditions = Preconditions::issued_by(RequiredActor::ClusterRole(Role::Admin));
const BY_OPERATOR: Preconditions =
    Preconditions::issued_by(RequiredActor::ClusterRole(Role::Operator));

impl Preconditions {
    const fn issued_by(required_actor: RequiredActor) -> Preconditions {
        Preconditions {
            required_actor,
            required_level: feature::replay::INITIAL,
            is_new_work: false,
        }
    }

    const fn with_required_level(self, level: FeatureLevel) -> Preconditions {
        Preconditions { required_level: level, ..self }
    }

    const fn marked_as_new_work(self) -> Preconditions {
        Preconditions { is_new_work: true, ..self }
    }
}

/// The feature level that the cluster must have for a command.
#[must_use]
pub fn required_level(command: &Command) -> FeatureLevel {
    preconditions(command).required_level
}

/// Looks up the preconditions of a command.
#[must_use]
pub fn preconditions(command: &Command) -> Preconditions {
    match command {
        Command::Sharing(command) => sharing_preconditions(command),
        Command::Watchdog(command) => BY_LEADER.with_required_level(command.required_level()),
        Command::Plan(plan) if needs_guarantees_level(plan) => {
            BY_LEADER.marked_as_new_work().with_required_level(feature::replay::GUARANTEES)
        }
        Command::Plan(plan) if plan.policy_decisions.is_some() => {
            BY_LEADER.marked_as_new_work().with_required_level(feature::replay::SHARING)
        }
        Command::Plan(plan) if plan.node_additions.is_some() => {
            BY_LEADER.marked_as_new_work().with_required_level(feature::replay::RECOVERY)
        }
        Command::Plan(_) => BY_LEADER.marked_as_new_work(),
        Command::Report(report) => {
            let levels = report.reports.iter().map(Report::required_feature_level);
            Preconditions::issued_by(RequiredActor::Agent(report.node))
                .with_required_level(levels.max().unwrap_or(feature::replay::INITIAL))
        }
        Command::Cluster(command) => cluster_preconditions(command),
        Command::Access(command) => access_preconditions(command),
        Command::Config(command) => config_preconditions(command),
        Command::Node(command) => node_preconditions(command),
        Command::Job(command) => job_preconditions(command),
        Command::Portal(PortalCommand::SetSso(..)) => {
            BY_ADMIN.with_required_level(feature::replay::PORTAL)
        }
        Command::Portal(PortalCommand::LinkSubject(..)) => {
            BY_ADMIN.with_required_level(feature::replay::BUDGETS)
        }
        Command::Portal(PortalCommand::SignIn(sign_in)) if sign_in.link_token.is_some() => {
            Preconditions::issued_by(RequiredActor::Service(ServiceKind::Portal))
                .with_required_level(feature::replay::BUDGETS)
        }
        Command::Portal(_) => Preconditions::issued_by(RequiredActor::Service(ServiceKind::Portal))
            .with_required_level(feature::replay::PORTAL),
        Command::Provision(ProvisionCommand::AddService { kind: ServiceKind::Portal, .. }) => {
            BY_ADMIN.marked_as_new_work().with_required_level(feature::replay::PORTAL)
        }
        Command::Provision(command @ ProvisionCommand::ChangePool(_)) => {
            provision_preconditions(command).with_required_level(feature::VERIFIED_RESULTS)
        }
        Command::Provision(command) if needs_budgets_level(command) => {
            provision_preconditions(command).with_required_level(feature::replay::BUDGETS)
        }
        Command::Provision(
            command @ ProvisionCommand::ConfigurePool { new_pool_config, settings, .. },
        ) if settings.fallback_capacity_type.is_some()
            || settings.shapes.iter().any(|shape| shape.fallback_price_micros.is_some())
            || new_pool_config.as_ref().is_some_and(|pool| pool.networks.is_some()) =>
        {
            provision_preconditions(command).with_required_level(feature::replay::PORTAL)
        }
        Command::Provision(command) => {
            provision_preconditions(command).with_required_level(feature::replay::PROVISIONING)
        }
    }
}

/// Whether a plan sets a field that was introduced with the feature level `GUARANTEES`.
fn needs_guarantees_level(plan: &Plan) -> bool {
    let mut preemptions = plan.preemptions().iter();
    plan.promises.is_some()
        || preemptions
            .any(|preemption| preemption.awaited.is_some() || preemption.replaces.is_some())
}

fn sharing_preconditions(command: &SharingCommand) -> Preconditions {
    match command {
        SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_) => {
            BY_LEADER.with_required_level(feature::replay::SHARING)
        }
        // The leader may issue this too, since it enables the recommended rules in a new cluster.
        SharingCommand::EnableRecommendedRules => {
            Preconditions::issued_by(RequiredActor::LeaderOrOperator)
                .with_required_level(feature::replay::GUARANTEES)
        }
        SharingCommand::Reserve(request) if request.later_starts_wall_ms.is_some() => {
            BY_OPERATOR.with_required_level(feature::replay::GUARANTEES)
        }
        SharingCommand::SetModelGuarantee { .. } | SharingCommand::SetModelQuota { .. } => {
            BY_OPERATOR.with_required_level(feature::replay::GUARANTEES)
        }
        SharingCommand::Configure(_)
        | SharingCommand::SetEntitlement(..)
        | SharingCommand::Reserve(_)
        | SharingCommand::Unreserve(_) => BY_OPERATOR.with_required_level(feature::replay::SHARING),
    }
}

/// Whether a command, or a field that it sets, was introduced with the feature level `BUDGETS`.
fn needs_budgets_level(command: &ProvisionCommand) -> bool {
    if let ProvisionCommand::ConfigurePool { settings, should_remeasure, .. } = command {
        return should_remeasure.is_some() || settings.unsaved_data_timeout_ms.is_some();
    }
    if let ProvisionCommand::Order(order) = command {
        return order.workspace.is_some();
    }
    matches!(
        command,
        ProvisionCommand::SetBudget(..)
            | ProvisionCommand::AcknowledgeAlert(..)
            | ProvisionCommand::DeleteUnknownVm(..)
            | ProvisionCommand::Drain { reason: RebootOrRemovalReason::KeptTooLong, .. }
            | ProvisionCommand::Delete { reason: RebootOrRemovalReason::KeptTooLong, .. }
    )
}

fn provision_preconditions(command: &ProvisionCommand) -> Preconditions {
    match command {
        ProvisionCommand::AddService { .. } => BY_ADMIN.marked_as_new_work(),
        ProvisionCommand::RemoveService(_) => BY_ADMIN,
        ProvisionCommand::ConfigurePool { new_pool_config: Some(_), .. } => {
            BY_OPERATOR.marked_as_new_work()
        }
        // Not new work: scaling in must be possible even if a coordinator's disk is nearly full.
        ProvisionCommand::ConfigurePool { new_pool_config: None, .. } => BY_OPERATOR,
        ProvisionCommand::ChangePool(change) => Preconditions {
            is_new_work: change.is_new || change.setup.is_some(),
            ..if change.replaces_setup { BY_ADMIN } else { BY_OPERATOR }
        },
        ProvisionCommand::ConfirmDeleted(_)
        | ProvisionCommand::DeleteUnknownVm(..)
        | ProvisionCommand::SetBudget(..) => BY_OPERATOR,
        ProvisionCommand::AcknowledgeAlert(..) => {
            Preconditions::issued_by(RequiredActor::Service(ServiceKind::Portal))
        }
        ProvisionCommand::Order(_) => BY_LEADER.marked_as_new_work(),
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::CancelDrain(_)
        | ProvisionCommand::Reboot(..) => BY_LEADER,
        ProvisionCommand::Drain { .. } | ProvisionCommand::Delete { .. } => {
            Preconditions::issued_by(RequiredActor::LeaderOrOperator)
        }
        ProvisionCommand::RecordObservations(_) => {
            Preconditions::issued_by(RequiredActor::Service(ServiceKind::Provider))
        }
    }
}

fn cluster_preconditions(command: &ClusterCommand) -> Preconditions {
    match command {
        ClusterCommand::Initialize { .. } => BY_LEADER.marked_as_new_work(),
        // Levels are raised one at a time, because each step may migrate the state.
        ClusterCommand::RaiseFeatureLevel(raise) => {
            let previous_level = FeatureLevel(raise.level.0.saturating_sub(1));
            BY_LEADER.with_required_level(previous_level)
        }
        ClusterCommand::LeaderStarted
        | ClusterCommand::Tick
        | ClusterCommand::Restored { .. }
        | ClusterCommand::SetVoters { .. }
        | ClusterCommand::CoordinatorLeft(_) => BY_LEADER,
        ClusterCommand::RotateArbiters { .. } => {
            BY_LEADER.with_required_level(feature::replay::RECOVERY)
        }
        ClusterCommand::AdoptCheckpoint(_) | ClusterCommand::FinishSurvivorSearch => {
            BY_LEADER.with_required_level(feature::replay::SURVIVING_CHECKPOINTS)
        }
        ClusterCommand::PromoteToVoter(_) | ClusterCommand::RemoveCoordinator(_) => BY_ADMIN,
    }
}

fn access_preconditions(command: &AccessCommand) -> Preconditions {
    match command {
        AccessCommand::AddUser { .. } => BY_ADMIN.marked_as_new_work(),
        AccessCommand::SetUser { .. }
        | AccessCommand::DisableUser { .. }
        | AccessCommand::RevokeCertificate { .. } => BY_ADMIN,
        AccessCommand::RevokeUser(_) => BY_ADMIN.with_required_level(feature::replay::USER_QUOTAS),
        AccessCommand::AddToken { scope: TokenScope::Session { user, .. }, .. } => {
            Preconditions::issued_by(RequiredActor::UserOrPortal(*user))
                .with_required_level(feature::replay::PORTAL)
        }
        AccessCommand::AddToken { scope: TokenScope::SsoLink { .. }, .. } => {
            BY_ADMIN.marked_as_new_work().with_required_level(feature::replay::BUDGETS)
        }
        AccessCommand::AddToken { scope, .. } => {
            Preconditions::issued_by(RequiredActor::for_token_scope(*scope)).marked_as_new_work()
        }
        AccessCommand::DropToken(token) => {
            Preconditions::issued_by(RequiredActor::TokenRevoker(*token))
        }
        // Not new work: a login, or the join of a new coordinator, may be needed to free disk
        // space.
        AccessCommand::RedeemLogin { .. } | AccessCommand::JoinMember { .. } => BY_TOKEN_BEARER,
        AccessCommand::PutSecret { workspace, .. } => {
            Preconditions::issued_by(RequiredActor::WorkspaceRole(Role::Admin, *workspace))
                .marked_as_new_work()
        }
        AccessCommand::DropSecret { workspace, .. } => {
            Preconditions::issued_by(RequiredActor::WorkspaceRole(Role::Admin, *workspace))
        }
        AccessCommand::PutRegistryLogin { .. } => {
            BY_OPERATOR.marked_as_new_work().with_required_level(feature::replay::IMAGES)
        }
        AccessCommand::DropRegistryLogin(_) => {
            BY_OPERATOR.with_required_level(feature::replay::IMAGES)
        }
        AccessCommand::PutPersonalSecret { .. } => Preconditions::issued_by(RequiredActor::AnyUser)
            .marked_as_new_work()
            .with_required_level(feature::replay::PERSONAL_SECRETS),
        AccessCommand::DropPersonalSecret(_) => Preconditions::issued_by(RequiredActor::AnyUser)
            .with_required_level(feature::replay::PERSONAL_SECRETS),
    }
}

impl RequiredActor {
    /// The actors that may create or revoke a token with this scope. For a session token, this
    /// covers only revocation: its user or the portal creates it.
    pub(crate) fn for_token_scope(scope: TokenScope) -> RequiredActor {
        match scope {
            TokenScope::JoinPool(_) | TokenScope::RenewNodeCertificate(_) => {
                RequiredActor::ClusterRole(Role::Operator)
            }
            TokenScope::Login(_)
            | TokenScope::Session { .. }
            | TokenScope::SsoLink { .. }
            | TokenScope::JoinAsCoordinator => RequiredActor::ClusterRole(Role::Admin),
        }
    }
}

fn config_preconditions(command: &ConfigCommand) -> Preconditions {
    let by_user_of = |workspace| {
        Preconditions::issued_by(RequiredActor::WorkspaceRole(Role::User, workspace))
            .with_required_level(feature::VERIFIED_RESULTS)
    };
    match command {
        ConfigCommand::AddWorkspace(_) => BY_ADMIN.marked_as_new_work(),
        ConfigCommand::RemoveWorkspace(_) | ConfigCommand::SetClusterSetting(..) => BY_ADMIN,
        // Needs an admin, because the setup script runs as root on nodes whose agents run as root.
        ConfigCommand::SetPoolSetup(_, Some(_)) => BY_ADMIN.marked_as_new_work(),
        ConfigCommand::SetPoolSetup(_, None) => BY_ADMIN,
        ConfigCommand::AddPool(_, config) => {
            BY_OPERATOR.marked_as_new_work().with_required_level(required_level_of_pool(config))
        }
        ConfigCommand::SetPool(_, config) => {
            BY_OPERATOR.with_required_level(required_level_of_pool(config))
        }
        // A volume can expose any path of a node, so a workspace role is not enough.
        ConfigCommand::AddVolume { definition, .. } | ConfigCommand::SetVolume(_, definition) => {
            BY_OPERATOR
                .marked_as_new_work()
                .with_required_level(required_level_of_volume(definition))
        }
        ConfigCommand::AddQueue(_, config) => {
            BY_OPERATOR.marked_as_new_work().with_required_level(required_level_of_queue(config))
        }
        ConfigCommand::SetQueue(_, config) => {
            BY_OPERATOR.with_required_level(required_level_of_queue(config))
        }
        ConfigCommand::AddData { workspace, .. } => by_user_of(*workspace).marked_as_new_work(),
        ConfigCommand::RemoveData { workspace, .. } => by_user_of(*workspace),
        ConfigCommand::SetQuota(_, Some(quota)) if quota.job_bytes.is_some() => {
            BY_OPERATOR.with_required_level(feature::replay::USER_QUOTAS)
        }
        ConfigCommand::SetQuota(..)
        | ConfigCommand::RemovePool(_)
        | ConfigCommand::RemoveQueue(_)
        | ConfigCommand::RemoveVolume(_) => BY_OPERATOR,
    }
}

/// The feature level that introduced the newest field that a queue's configuration sets.
fn required_level_of_queue(config: &QueueConfig) -> FeatureLevel {
    if config.rules().keep_default_ms.is_some() {
        feature::VERIFIED_RESULTS
    } else if config.rules.is_some() {
        feature::replay::GUARANTEES
    } else if config.policy().auto_resumes() {
        feature::replay::AUTO_RESUME
    } else if config.policy.is_some() {
        feature::replay::SHARING
    } else if config.capacity_order.is_some() {
        feature::replay::PROVISIONING
    } else {
        feature::replay::INITIAL
    }
}

/// The feature level that a volume needs: a leader from before that level could not read its
/// definition.
fn required_level_of_volume(definition: &str) -> FeatureLevel {
    match Volume::read(definition) {
        Ok(volume) if volume.has_tuning_options() => feature::replay::RESTORE_AND_ACCESS,
        Ok(volume) if volume.public || volume.kind == VolumeKind::Node => {
            feature::replay::FILE_SERVERS
        }
        // `POOL_VOLUMES` is level 6.
        Ok(volume) if !volume.is_supported_before_level_6() => feature::replay::POOL_VOLUMES,
        Ok(_) | Err(_) => feature::replay::INITIAL,
    }
}

/// The feature level that introduced the newest field that a pool's configuration sets.
fn required_level_of_pool(config: &PoolConfig) -> FeatureLevel {
    if config.networks.is_some() {
        return feature::replay::PORTAL;
    }
    if config.image.is_some() || config.preload_images.is_some() {
        return feature::replay::IMAGES;
    }
    if config.fence_ms.is_some() || config.isolation.is_some() {
        return feature::replay::RECOVERY;
    }
    // An empty list needs no level: below the level that introduced a list, it is empty already.
    let has_required_mounts =
        config.required_mounts.as_ref().is_some_and(|paths| !paths.is_empty());
    let has_volumes = config.volumes.as_ref().is_some_and(|volumes| !volumes.is_empty());
    if has_volumes {
        feature::replay::POOL_VOLUMES
    } else if has_required_mounts {
        feature::replay::REQUIRED_PATHS
    } else {
        feature::replay::INITIAL
    }
}

fn node_preconditions(command: &NodeCommand) -> Preconditions {
    match command {
        NodeCommand::Join { inventory, .. } => BY_TOKEN_BEARER
            .marked_as_new_work()
            .with_required_level(required_level_of_inventory(inventory)),
        NodeCommand::UpdateInventory { node, inventory } => {
            Preconditions::issued_by(RequiredActor::Agent(*node))
                .with_required_level(required_level_of_inventory(inventory))
        }
        NodeCommand::SetMaintenance { node, .. } | NodeCommand::AgentReconnected(node) => {
            Preconditions::issued_by(RequiredActor::AgentOrOperator(*node))
        }
        NodeCommand::ShuttingDown { node, .. } => {
            Preconditions::issued_by(RequiredActor::AgentOrOperator(*node))
                .with_required_level(feature::replay::NODE_FAULTS)
        }
        NodeCommand::SetNotice { node, .. } => {
            Preconditions::issued_by(RequiredActor::AgentOrOperator(*node))
                .with_required_level(feature::replay::RECOVERY)
        }
        NodeCommand::ReportCheckpointEvent { node, event } => {
            Preconditions::issued_by(RequiredActor::Agent(*node))
                .with_required_level(event.required_level())
        }
        NodeCommand::PinImage { node, .. } => Preconditions::issued_by(RequiredActor::Agent(*node))
            .with_required_level(feature::replay::IMAGES),
        NodeCommand::PinPackages { node, .. } => {
            Preconditions::issued_by(RequiredActor::Agent(*node))
                .with_required_level(feature::VERIFIED_RESULTS)
        }
        NodeCommand::ForgetHistory { .. } => {
            BY_OPERATOR.with_required_level(feature::replay::AUTO_RESUME)
        }
        NodeCommand::KillStoppingAttempts(_) => {
            BY_OPERATOR.with_required_level(feature::replay::GUARANTEES)
        }
        NodeCommand::SetStreamFault { .. } => {
            BY_LEADER.with_required_level(feature::VERIFIED_RESULTS)
        }
        NodeCommand::MarkSuspect { .. }
        | NodeCommand::MarkLost(_)
        | NodeCommand::MarkReachable { .. }
        | NodeCommand::LiftLeasePromises(_) => BY_LEADER,
        NodeCommand::Drain { .. }
        | NodeCommand::Undrain(_)
        | NodeCommand::ConfirmDead(_)
        | NodeCommand::Remove(_)
        | NodeCommand::DrainGpu { .. }
        | NodeCommand::UndrainGpu { .. }
        | NodeCommand::RequestHealthCheck(_) => BY_OPERATOR,
    }
}

fn required_level_of_inventory(inventory: &Inventory) -> FeatureLevel {
    let condition_levels = inventory.conditions.iter().map(super::Condition::required_level);
    if let Some(level) = condition_levels.max().filter(|level| *level > feature::replay::INITIAL) {
        return level;
    }
    if inventory.evacuation.is_some() {
        return feature::replay::PROVISIONING;
    }
    match (&inventory.capabilities, &inventory.path_results) {
        (Some(_), _) => feature::replay::CAPABILITIES,
        (None, Some(_)) => feature::replay::REQUIRED_PATHS,
        (None, None) => feature::replay::INITIAL,
    }
}

fn job_preconditions(command: &JobCommand) -> Preconditions {
    match command {
        JobCommand::Submit(submission) => {
            let required_actor = RequiredActor::WorkspaceRole(Role::User, submission.workspace);
            Preconditions::issued_by(required_actor)
                .marked_as_new_work()
                .with_required_level(required_level_of_job(&submission.compiled))
        }
        JobCommand::Replace { job, replacement, .. } => {
            Preconditions::issued_by(RequiredActor::OwnerOrOperator(*job))
                .marked_as_new_work()
                .with_required_level(required_level_of_job(&replacement.compiled))
        }
        JobCommand::Requeue { job, .. } | JobCommand::Resume(job) => {
            Preconditions::issued_by(RequiredActor::OwnerOrOperator(*job)).marked_as_new_work()
        }
        JobCommand::Adjust { adjustment, .. } if adjustment.force_marker.is_some() => {
            BY_OPERATOR.with_required_level(feature::replay::GUARANTEES)
        }
        JobCommand::Protect { job, .. } => {
            Preconditions::issued_by(RequiredActor::OwnerOrOperator(*job))
                .with_required_level(feature::VERIFIED_RESULTS)
        }
        JobCommand::Kill { job, .. } => {
            Preconditions::issued_by(RequiredActor::OwnerOrOperator(*job))
                .with_required_level(feature::replay::GUARANTEES)
        }
        JobCommand::Adjust { job, .. }
        | JobCommand::Cancel { job, .. }
        | JobCommand::Hold { job, .. }
        | JobCommand::Release(job)
        | JobCommand::Suspend { job, .. } => {
            Preconditions::issued_by(RequiredActor::OwnerOrOperator(*job))
        }
        JobCommand::AdvanceSearch { trial_parameters, .. } => Preconditions {
            is_new_work: !trial_parameters.is_empty(),
            ..BY_LEADER.with_required_level(feature::replay::SEARCH)
        },
        JobCommand::Remove(job) => Preconditions::issued_by(RequiredActor::OwnerOrOperator(*job))
            .with_required_level(feature::replay::POOL_VOLUMES),
        JobCommand::Interact { job, .. } => {
            Preconditions::issued_by(RequiredActor::OwnerOrAdmin(*job)).marked_as_new_work()
        }
    }
}

/// The feature level that introduced the newest feature that a job uses.
fn required_level_of_job(compiled: &CompiledJob) -> FeatureLevel {
    if compiled.stop_at_failure_marker.is_some()
        || compiled.failed_items_max.is_some()
        || compiled.retry_of.is_some()
        || compiled.shared_storage_marker.is_some()
        || compiled.pinned_data.is_some()
        || compiled.retention.is_some()
        || compiled.protection_marker.is_some()
        || compiled.retried_job.is_some()
        || compiled.chained_outputs_marker.is_some()
    {
        return feature::VERIFIED_RESULTS;
    }
    legacy_job_level(compiled)
}

impl CompiledJob {
    /// Removes the fields that a cluster at this feature level must not commit. Older coordinators
    /// would skip them, or decide differently.
    #[must_use]
    pub fn restricted_to_level(mut self, level: FeatureLevel) -> CompiledJob {
        if level < feature::VERIFIED_RESULTS {
            self.stop_at_failure_marker = None;
            self.failed_items_max = None;
            self.shared_storage_marker = None;
            self.retention = None;
            self.chained_outputs_marker = None;
        }
        self
    }
}
