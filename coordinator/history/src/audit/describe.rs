//! Turns a command into an audit record. Each recorded field is selected explicitly, so that no
//! secret reaches the audit log.

use super::settings;
use crate::limits::AUDIT_TEXT_BYTES_MAX;
use yard_common::format_duration;
use yard_common::id::{JobId, WorkspaceId};
use yard_convert::ToProto;
use yard_coordinator_consensus::raft::AppliedEntry;
use yard_core::command::{
    AccessCommand, Actor, ClusterCommand, Command, ConfigCommand, DrainSchedule, Envelope,
    Interaction, JobCommand, NodeCommand, Object, QuotaScope, Rejection, Reply, Role, RoleGrant,
    TokenScope,
};
use yard_core::portal::{PortalCommand, RoleSource};
use yard_core::provision::ProvisionCommand;
use yard_core::sharing::SharingCommand;
use yard_core::state::State;
use yard_present::text;
use yard_proto::v1::AuditRecord;

/// Builds the audit record, if any, of each command of a log entry, given the state before it.
#[must_use]
pub fn build_audit_records(state: &State, entry: &AppliedEntry) -> Vec<Option<AuditRecord>> {
    // The states between an entry's commands are not kept. Compute them again if a record needs
    // them, since two commands may configure the same object.
    let mut commands = entry.commands.iter();
    let configures = commands.any(|(_, command, _)| settings::of_target(state, command).is_some());
    let mut copy = configures.then(|| state.clone());
    let mut records = Vec::new();
    for (envelope, command, outcome) in &entry.commands {
        let mut record = build_audit_record(state, envelope, command, &outcome.reply);
        if let Some(copy) = &mut copy {
            let old = settings::of_target(copy, command);
            let _ = copy.apply_or_refuse(entry.index, envelope, command);
            if let Some(record) = record.as_mut().filter(|_| outcome.reply.is_ok())
                && let Some((old, new)) = old.zip(settings::of_target(copy, command))
            {
                let is_new = matches!(outcome.reply, Ok(Reply::Created(_)));
                let changes = if is_new { new.list() } else { new.changes_from(&old) };
                record.detail = join_details([changes, std::mem::take(&mut record.detail)]);
            }
        }
        records.push(record);
    }
    records
}

/// Builds the audit record of a command, given the state before it was applied. Returns `None` for
/// commands that are not audited, mainly those that the cluster issues on its own. A successful
/// request gets one record even if the client retries it. A rejected one gets a record per try.
fn build_audit_record(
    state: &State,
    envelope: &Envelope,
    command: &Command,
    reply: &Result<Reply, Rejection>,
) -> Option<AuditRecord> {
    if is_duplicate_or_stale(state, envelope, reply) {
        return None;
    }
    let raises_feature_level =
        matches!(command, Command::Cluster(ClusterCommand::RaiseFeatureLevel(_)));
    let user_name = match (envelope.actor, reply) {
        (Actor::User(_), _) => state.name_of_actor(envelope.actor),
        // The caller has only a token. If the token signed a user in, name that user.
        (Actor::TokenBearer, Ok(Reply::LoggedIn(user) | Reply::SessionRedeemed { user, .. })) => {
            state.name_of_actor(Actor::User(*user))
        }
        (Actor::TokenBearer, _) => "(token)".into(),
        // The leader proposes a raise of the feature level on behalf of an administrator, whom the
        // Raft log does not name.
        (Actor::Leader, _) if raises_feature_level && envelope.request_id.is_some() => {
            "(admin)".into()
        }
        (Actor::Leader | Actor::Node(_), _) => return None,
    };
    let record = match command {
        Command::Job(command) => describe_job_command(command, reply.as_ref().ok()),
        Command::Access(command) => describe_access_command(state, command),
        Command::Config(command) => describe_config_command(state, command),
        Command::Node(command) => describe_node_command(state, command)?,
        Command::Cluster(command) => describe_cluster_command(command)?,
        Command::Portal(command) => describe_portal_command(state, command, reply.as_ref().ok())?,
        Command::Provision(command) => describe_provision_command(state, command)?,
        Command::Sharing(command) => describe_sharing_command(state, command)?,
        Command::Plan(_) | Command::Report(_) | Command::Watchdog(_) => return None,
    };
    let error = reply.as_ref().err().map(|rejection| truncate_text(&rejection.describe(state)));
    Some(AuditRecord {
        wall_ms: envelope.stamp.wall_ms,
        user: user_name,
        error: error.unwrap_or_default(),
        ..record
    })
}

/// Whether a command was not executed, because it repeats a request that has succeeded, or because
/// a former leader proposed it. In the latter case, the client sends its request again.
fn is_duplicate_or_stale(
    state: &State,
    envelope: &Envelope,
    reply: &Result<Reply, Rejection>,
) -> bool {
    match reply {
        Ok(_) => {
            let first_outcome =
                envelope.request_id.and_then(|id| state.dedup.get(envelope.actor, id));
            first_outcome.is_some()
        }
        Err(rejection) => matches!(rejection, Rejection::StaleLeader),
    }
}

pub(super) fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(AUDIT_TEXT_BYTES_MAX)].into()
}

fn audit_record(action: &str, object: &str, detail: &str) -> AuditRecord {
    AuditRecord {
        action: action.into(),
        object: truncate_text(object),
        detail: truncate_text(detail),
        ..AuditRecord::default()
    }
}

fn join_details<const N: usize>(details: [String; N]) -> String {
    details.into_iter().filter(|detail| !detail.is_empty()).collect::<Vec<_>>().join("; ")
}

fn drain_detail(DrainSchedule { delay_ms, grace_ms, reason }: &DrainSchedule) -> String {
    let start = (*delay_ms > 0).then(|| format!("starts in {}", format_duration(*delay_ms)));
    let effect = match grace_ms {
        None => "wait".into(),
        Some(0) => "requeue".into(),
        Some(grace_ms) => format!("requeue after {}", format_duration(*grace_ms)),
    };
    join_details([
        start.unwrap_or_default(),
        format!("running jobs: {effect}"),
        reason_detail(reason),
    ])
}

fn reason_detail(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!("reason: {reason}") }
}

fn workspace_detail(state: &State, workspace: WorkspaceId) -> String {
    format!("in {}", state.name_of(Object::Workspace(workspace)))
}

fn describe_job_command(command: &JobCommand, reply: Option<&Reply>) -> AuditRecord {
    let job_record =
        |action, job: &JobId, detail: &str| audit_record(action, &format!("job {job}"), detail);
    match command {
        JobCommand::Submit(submission) => {
            let detail = format!("name: {}", submission.compiled.name);
            match reply {
                Some(Reply::Job(job)) => job_record("submit", job, &detail),
                _ => audit_record("submit", "job", &detail),
            }
        }
        JobCommand::Replace { job, .. } => job_record("replace", job, ""),
        JobCommand::Adjust { job, adjustment } => {
            job_record("set", job, adjustment.force_marker.map_or("", |_| "forced"))
        }
        JobCommand::Cancel { job, tasks: None, reason } => {
            job_record("cancel", job, &reason_detail(reason))
        }
        JobCommand::Cancel { job, reason, .. } => {
            job_record("cancel-tasks", job, &reason_detail(reason))
        }
        JobCommand::Protect { job, .. } => job_record("set", job, "checkpoint: true"),
        JobCommand::Kill { job, .. } => job_record("kill", job, ""),
        JobCommand::Requeue { job, .. } => job_record("requeue", job, ""),
        JobCommand::Hold { job, reason } => job_record("hold", job, &reason_detail(reason)),
        JobCommand::Release(job) => job_record("release", job, ""),
        JobCommand::Suspend { job, reason } => job_record("suspend", job, &reason_detail(reason)),
        JobCommand::Resume(job) => job_record("resume", job, ""),
        JobCommand::Interact { job, interaction, .. } => match interaction {
            Interaction::Exec => job_record("exec", job, ""),
            Interaction::Forward(port) => job_record("forward", job, &format!("port: {port}")),
            Interaction::Checkpoint => job_record("checkpoint", job, ""),
        },
        // This command assigns sampled parameters to the trials of a search.
        JobCommand::AdvanceSearch { job, .. } => job_record("sample", job, ""),
        JobCommand::Remove(job) => job_record("remove", job, ""),
    }
}

pub(super) fn roles_text(state: &State, grants: &[RoleGrant]) -> String {
    let describe_grant = |grant: &RoleGrant| {
        let role_name = match grant.role {
            Role::Viewer => "viewer",
            Role::User => "user",
            Role::Operator => "operator",
            Role::Admin => "admin",
        };
        grant
            .workspace
            .map_or(role_name.into(), |id| format!("{role_name} {}", workspace_detail(state, id)))
    };
    grants.iter().map(describe_grant).collect::<Vec<String>>().join(", ")
}

fn roles_detail(state: &State, grants: &[RoleGrant], unix_login: Option<&str>) -> String {
    let login_suffix =
        unix_login.map(|login| format!("; Unix account: {login}")).unwrap_or_default();
    format!("roles: {}{login_suffix}", roles_text(state, grants))
}

fn describe_portal_command(
    state: &State,
    command: &PortalCommand,
    reply: Option<&Reply>,
) -> Option<AuditRecord> {
    match command {
        PortalCommand::SignIn(sign_in) => {
            let detail = format!(
                "{}; {}",
                sign_in.subject,
                roles_detail(state, &sign_in.grants, sign_in.unix_login.as_deref())
            );
            // Prefer the user's name in the state: the name from the identity provider may be that
            // of another user of the cluster.
            let name = match reply {
                Some(Reply::LoggedIn(id)) if state.principals.get(*id).is_some() => {
                    &*state.principals[*id].name
                }
                _ => &sign_in.name,
            };
            let link_suffix =
                sign_in.link_token.as_ref().map(|token| format!("; linked by token {}", token.id));
            Some(audit_record(
                "sign-in",
                &format!("user {name}"),
                &(detail + &link_suffix.unwrap_or_default()),
            ))
        }
        PortalCommand::LinkSubject(user, subject, role_source) => {
            let detail = format!("{}, linked to {subject}", sso_detail(Some(*role_source)));
            Some(audit_record("set", &state.name_of(Object::User(*user)), &detail))
        }
        PortalCommand::SetSso(user, role_source) => {
            Some(audit_record("set", &state.name_of(Object::User(*user)), sso_detail(*role_source)))
        }
        PortalCommand::SetWebhooks(_) | PortalCommand::AcknowledgeNotification(..) => None,
    }
}

fn sso_detail(role_source: Option<RoleSource>) -> &'static str {
    match role_source {
        None => "no single sign-on",
        Some(RoleSource::Groups) => "single sign-on with the roles of groups",
        Some(RoleSource::Local) => "single sign-on with local roles",
    }
}

fn describe_access_command(state: &State, command: &AccessCommand) -> AuditRecord {
    let object_record =
        |action, object, detail: &str| audit_record(action, &state.name_of(object), detail);
    match command {
        AccessCommand::AddUser { name, unix_login, grants } => audit_record(
            "create",
            &format!("user {name}"),
            &roles_detail(state, grants, unix_login.as_deref()),
        ),
        AccessCommand::SetUser { user, .. } => object_record("set", Object::User(*user), ""),
        AccessCommand::DisableUser { user, is_disabled } => {
            object_record(if *is_disabled { "disable" } else { "enable" }, Object::User(*user), "")
        }
        AccessCommand::RevokeUser(user) => object_record("revoke", Object::User(*user), ""),
        AccessCommand::AddToken { token, scope, .. } => {
            let object = match *scope {
                TokenScope::JoinPool(pool) => Object::Pool(pool),
                TokenScope::Login(user)
                | TokenScope::Session { user, .. }
                | TokenScope::SsoLink { user, .. } => Object::User(user),
                TokenScope::JoinAsCoordinator => Object::Cluster,
                TokenScope::RenewNodeCertificate(node) => Object::Node(node),
            };
            object_record("invite", object, &format!("token {token}"))
        }
        AccessCommand::DropToken(token) => object_record("remove", Object::Token(*token), ""),
        AccessCommand::RedeemLogin { token, .. } => {
            object_record("login", Object::Token(*token), "")
        }
        AccessCommand::RevokeCertificate { serial, reason, .. } => {
            let serial = data_encoding::HEXLOWER.encode(serial);
            audit_record("revoke", &format!("certificate {serial}"), &reason_detail(reason))
        }
        AccessCommand::PutSecret { workspace, name, .. } => {
            audit_record("set", &format!("secret {name}"), &workspace_detail(state, *workspace))
        }
        AccessCommand::DropSecret { workspace, name } => {
            audit_record("remove", &format!("secret {name}"), &workspace_detail(state, *workspace))
        }
        AccessCommand::JoinMember { token, address, .. } => {
            audit_record("join", &format!("coordinator {address}"), &format!("token {token}"))
        }
        AccessCommand::PutRegistryLogin { host, .. } => {
            audit_record("set", &format!("registry {host}"), "")
        }
        AccessCommand::DropRegistryLogin(host) => {
            audit_record("remove", &format!("registry {host}"), "")
        }
        AccessCommand::PutPersonalSecret { name, .. } => {
            audit_record("set", &format!("personal secret {name}"), "")
        }
        AccessCommand::DropPersonalSecret(name) => {
            audit_record("remove", &format!("personal secret {name}"), "")
        }
    }
}

fn quota_record(state: &State, scope: QuotaScope) -> AuditRecord {
    let object = match scope {
        QuotaScope::Queue(id) | QuotaScope::EachOwnerInQueue(id) => Object::Queue(id),
        QuotaScope::Workspace(id) => Object::Workspace(id),
        QuotaScope::Owner(id) => Object::User(id),
    };
    audit_record("set-quota", &state.name_of(object), "")
}

fn describe_config_command(state: &State, command: &ConfigCommand) -> AuditRecord {
    let object_record = |action, object| audit_record(action, &state.name_of(object), "");
    match command {
        ConfigCommand::AddWorkspace(name) => {
            audit_record("create", &format!("workspace {name}"), "")
        }
        ConfigCommand::RemoveWorkspace(id) => object_record("remove", Object::Workspace(*id)),
        ConfigCommand::AddPool(name, _) => audit_record("create", &format!("pool {name}"), ""),
        ConfigCommand::SetPool(id, _) => object_record("set", Object::Pool(*id)),
        ConfigCommand::SetPoolSetup(id, _) => object_record("set-setup", Object::Pool(*id)),
        ConfigCommand::RemovePool(id) => object_record("remove", Object::Pool(*id)),
        ConfigCommand::AddQueue(name, _) => audit_record("create", &format!("queue {name}"), ""),
        ConfigCommand::SetQueue(id, _) => object_record("set", Object::Queue(*id)),
        ConfigCommand::RemoveQueue(id) => object_record("remove", Object::Queue(*id)),
        ConfigCommand::SetQuota(scope, _) => quota_record(state, *scope),
        ConfigCommand::SetClusterSetting(name, _) => {
            audit_record("set", &format!("setting {name}"), "")
        }
        ConfigCommand::AddVolume { workspace, name, .. } => {
            audit_record("create", &format!("volume {name}"), &workspace_detail(state, *workspace))
        }
        ConfigCommand::SetVolume(id, _) => object_record("set", Object::Volume(*id)),
        ConfigCommand::RemoveVolume(id) => object_record("remove", Object::Volume(*id)),
        ConfigCommand::AddData { workspace, name, .. } => {
            audit_record("create", &format!("data {name}"), &workspace_detail(state, *workspace))
        }
        ConfigCommand::RemoveData { workspace, name, number } => {
            let version = number.map_or(String::new(), |number| format!("@{number}"));
            let object = format!("data {name}{version}");
            audit_record("remove", &object, &workspace_detail(state, *workspace))
        }
    }
}

fn describe_node_command(state: &State, command: &NodeCommand) -> Option<AuditRecord> {
    let node_record = |action, node, detail: &str| {
        audit_record(action, &state.name_of(Object::Node(node)), detail)
    };
    Some(match command {
        NodeCommand::Join { token, name, .. } => {
            audit_record("join", &format!("node {name}"), &format!("token {token}"))
        }
        NodeCommand::SetMaintenance { node, .. } | NodeCommand::ShuttingDown { node, .. } => {
            node_record("start-maintenance", *node, "")
        }
        NodeCommand::AgentReconnected(node) => node_record("end-maintenance", *node, ""),
        NodeCommand::Drain { node, schedule } => {
            node_record("drain", *node, &drain_detail(schedule))
        }
        NodeCommand::DrainGpu { node, gpu_uuid, .. } => {
            node_record("drain", *node, &format!("GPU {gpu_uuid}"))
        }
        NodeCommand::Undrain(node) => node_record("undrain", *node, ""),
        NodeCommand::UndrainGpu { node, gpu_uuid } => {
            node_record("undrain", *node, &format!("GPU {gpu_uuid}"))
        }
        NodeCommand::KillStoppingAttempts(node) => node_record("kill-jobs", *node, ""),
        NodeCommand::ConfirmDead(node) => node_record("confirm-dead", *node, ""),
        NodeCommand::Remove(node) => node_record("remove", *node, ""),
        NodeCommand::RequestHealthCheck(node) => node_record("check", *node, ""),
        // A node's history is its incidents, and the expected state of its network links.
        NodeCommand::ForgetHistory { node, forgets_incidents, forgets_links } => {
            let parts =
                [forgets_incidents.then_some("incidents"), forgets_links.then_some("links")];
            node_record(
                "forget",
                *node,
                &parts.into_iter().flatten().collect::<Vec<_>>().join(", "),
            )
        }
        NodeCommand::SetNotice { node, .. } => node_record("notice", *node, ""),
        NodeCommand::UpdateInventory { .. }
        | NodeCommand::MarkSuspect { .. }
        | NodeCommand::MarkLost(_)
        | NodeCommand::MarkReachable { .. }
        | NodeCommand::SetStreamFault { .. }
        | NodeCommand::LiftLeasePromises(_)
        | NodeCommand::PinImage { .. }
        | NodeCommand::PinPackages { .. }
        | NodeCommand::ReportCheckpointEvent { .. } => return None,
    })
}

fn describe_cluster_command(command: &ClusterCommand) -> Option<AuditRecord> {
    Some(match command {
        ClusterCommand::RaiseFeatureLevel(raise) => audit_record(
            "raise-level",
            &Object::Cluster.to_string(),
            &format!("level: {}", raise.level),
        ),
        ClusterCommand::PromoteToVoter(id) => audit_record("add", &format!("coordinator {id}"), ""),
        ClusterCommand::RemoveCoordinator(id) => {
            audit_record("remove", &format!("coordinator {id}"), "")
        }
        ClusterCommand::Initialize { .. }
        | ClusterCommand::LeaderStarted
        | ClusterCommand::Tick
        | ClusterCommand::Restored { .. }
        | ClusterCommand::SetVoters { .. }
        | ClusterCommand::CoordinatorLeft(_)
        | ClusterCommand::AdoptCheckpoint(_)
        | ClusterCommand::FinishSurvivorSearch
        | ClusterCommand::RotateArbiters { .. } => return None,
    })
}

fn describe_provision_command(state: &State, command: &ProvisionCommand) -> Option<AuditRecord> {
    let object_record = |action, object| audit_record(action, &state.name_of(object), "");
    let pool_record = |name: &str, is_new: bool| {
        audit_record(if is_new { "create" } else { "set" }, &format!("pool {name}"), "")
    };
    Some(match command {
        ProvisionCommand::AddService { name, .. } => {
            audit_record("create", &format!("service {name}"), "")
        }
        ProvisionCommand::RemoveService(id) => object_record("remove", Object::Service(*id)),
        ProvisionCommand::ConfigurePool { pool, new_pool_config, .. } => {
            pool_record(pool, new_pool_config.is_some())
        }
        ProvisionCommand::ChangePool(change) => pool_record(&change.pool, change.is_new),
        ProvisionCommand::Drain { machine, drain_policy, .. } => {
            let policy = text::running_jobs(drain_policy.to_proto().into()).to_lowercase();
            let detail = format!("running jobs: {policy}");
            audit_record("drain", &state.name_of(Object::Machine(*machine)), &detail)
        }
        ProvisionCommand::CancelDrain(machine) => {
            object_record("undrain", Object::Machine(*machine))
        }
        ProvisionCommand::Delete { machine, .. } => {
            object_record("remove", Object::Machine(*machine))
        }
        ProvisionCommand::Reboot(machine, _) => object_record("reboot", Object::Machine(*machine)),
        ProvisionCommand::ConfirmDeleted(machine) => {
            object_record("forget", Object::Machine(*machine))
        }
        ProvisionCommand::SetBudget(budget_key, settings) => {
            let action = if settings.is_some() { "set-budget" } else { "remove-budget" };
            object_record(action, budget_key.scope.object())
        }
        ProvisionCommand::DeleteUnknownVm(id, name) => {
            let detail = format!("unknown VM of {}", state.name_of(Object::Service(*id)));
            audit_record("remove", &format!("machine {name}"), &detail)
        }
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::AcknowledgeAlert(..)
        | ProvisionCommand::Order(_)
        | ProvisionCommand::RecordObservations(_) => return None,
    })
}

fn describe_sharing_command(state: &State, command: &SharingCommand) -> Option<AuditRecord> {
    Some(match command {
        SharingCommand::Configure(_) => audit_record("set", "scheduler", ""),
        SharingCommand::SetEntitlement(workspace, _)
        | SharingCommand::SetModelGuarantee { workspace, .. } => {
            audit_record("set-share", &state.name_of(Object::Workspace(*workspace)), "")
        }
        SharingCommand::Reserve(reservation) => {
            let detail = format!(
                "{}; nodes: {}",
                workspace_detail(state, reservation.workspace),
                reservation.node_count
            );
            audit_record("create", &format!("reservation {}", reservation.name), &detail)
        }
        SharingCommand::Unreserve(name) => {
            audit_record("remove", &format!("reservation {name}"), "")
        }
        SharingCommand::EnableRecommendedRules => {
            audit_record("set", "scheduler", "recommended rules")
        }
        SharingCommand::SetModelQuota { scope, .. } => quota_record(state, *scope),
        SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_) => return None,
    })
}
