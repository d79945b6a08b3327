//! Turns a command into an audit record. Each recorded field is selected explicitly, so that no
//! secret reaches the audit log.

use crate::limits::AUDIT_TEXT_BYTES_MAX;
use yard_common::format_duration;
use yard_common::id::{JobId, WorkspaceId};
use yard_core::command::{
    Access, Actor, Adjust, Cluster, Command, Envelope, Grant, Holder, Interaction, JobCommand,
    LimitScope, NodeCommand, Object, Rejection, Reply, Role, Scope,
};
use yard_core::portal::{PortalCommand, RoleSource};
use yard_core::provision::{BudgetPeriod, ProvisionCommand};
use yard_core::sharing::SharingCommand;
use yard_core::state::State;
use yard_proto::v1::AuditRecord;

/// Builds the audit record of a command, given the state before it was applied. Returns `None` for
/// commands that the cluster issues on its own.
#[must_use]
pub fn describe(
    state: &State,
    envelope: &Envelope,
    command: &Command,
    reply: &Result<Reply, Rejection>,
) -> Option<AuditRecord> {
    let is_level_raise = matches!(command, Command::Cluster(Cluster::RaiseFeatureLevel(_)));
    let user = match (envelope.actor, reply) {
        (Actor::User(_), _) => state.name_of_actor(envelope.actor),
        (Actor::Bearer, Ok(Reply::Login(user) | Reply::Session { user, .. })) => {
            state.name_of_actor(Actor::User(*user))
        }
        (Actor::Bearer, _) => "(token)".into(),
        // The leader proposes the raise on behalf of an administrator, whom the Raft log does not
        // name.
        (Actor::Leader, _) if is_level_raise && envelope.request.is_some() => "(admin)".into(),
        (Actor::Leader | Actor::Node(_), _) => return None,
    };
    let record = match command {
        Command::Job(command) => job(command, reply.as_ref().ok()),
        Command::Access(command) => access(state, command),
        Command::Holder(command) => holder(state, command),
        Command::Node(command) => node(state, command)?,
        Command::Cluster(command) => cluster(command)?,
        Command::Portal(command) => portal(state, command, reply.as_ref().ok())?,
        Command::Provision(command) => provision(state, command)?,
        Command::Sharing(command) => sharing(state, command)?,
        Command::Plan(_) | Command::Report(_) => return None,
    };
    let error = reply.as_ref().err().map(|rejection| cut(&rejection.describe(state)));
    Some(AuditRecord {
        wall_ms: envelope.stamp.wall_ms,
        user,
        error: error.unwrap_or_default(),
        ..record
    })
}

fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(AUDIT_TEXT_BYTES_MAX)].into()
}

fn record(action: &str, object: &str, detail: &str) -> AuditRecord {
    AuditRecord {
        action: action.into(),
        object: cut(object),
        detail: cut(detail),
        ..AuditRecord::default()
    }
}

fn because(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!("reason: {reason}") }
}

fn in_workspace(state: &State, workspace: WorkspaceId) -> String {
    format!("in {}", state.name_of(Object::Workspace(workspace)))
}

fn job(command: &JobCommand, reply: Option<&Reply>) -> AuditRecord {
    let job_record =
        |action, job: &JobId, detail: &str| record(action, &format!("job {job}"), detail);
    match command {
        JobCommand::Submit(submission) => {
            match (reply, format!("name: {}", submission.plan.name)) {
                (Some(Reply::Job(job)), name) => job_record("submit", job, &name),
                (_, name) => record("submit", "job", &name),
            }
        }
        JobCommand::Replace { job, .. } => job_record("replace", job, ""),
        JobCommand::Adjust { job, change: Adjust { priority, time_limit_ms, running_max } } => {
            let changes = [
                priority.map(|priority| format!("priority: {priority}")),
                time_limit_ms.map(|limit_ms| format!("time limit: {}", format_duration(limit_ms))),
                running_max.map(|running_max| format!("max running: {running_max}")),
            ];
            job_record("set", job, &changes.into_iter().flatten().collect::<Vec<_>>().join(", "))
        }
        JobCommand::Cancel { job, tasks: None, reason } => {
            job_record("cancel", job, &because(reason))
        }
        JobCommand::Cancel { job, reason, .. } => job_record("cancel-tasks", job, &because(reason)),
        JobCommand::Requeue { job, .. } => job_record("requeue", job, ""),
        JobCommand::Hold { job, reason } => job_record("hold", job, &because(reason)),
        JobCommand::Release(job) => job_record("release", job, ""),
        JobCommand::Suspend { job, reason } => job_record("suspend", job, &because(reason)),
        JobCommand::Resume(job) => job_record("resume", job, ""),
        JobCommand::Interact { job, interaction, .. } => match interaction {
            Interaction::Exec => job_record("exec", job, ""),
            Interaction::Forward(port) => job_record("forward", job, &format!("port: {port}")),
            Interaction::Checkpoint => job_record("checkpoint", job, ""),
        },
        JobCommand::AdvanceSearch { job, .. } => job_record("sample", job, ""),
        JobCommand::Remove(job) => job_record("remove", job, ""),
    }
}

fn roles(state: &State, grants: &[Grant], unix_account: Option<&str>) -> String {
    let describe_grant = |grant: &Grant| {
        let name = match grant.role {
            Role::Viewer => "viewer",
            Role::User => "user",
            Role::Operator => "operator",
            Role::Admin => "admin",
        };
        grant.workspace.map_or(name.into(), |id| format!("{name} {}", in_workspace(state, id)))
    };
    let account_suffix =
        unix_account.map(|account| format!("; Unix account: {account}")).unwrap_or_default();
    format!(
        "roles: {}{account_suffix}",
        grants.iter().map(describe_grant).collect::<Vec<String>>().join(", ")
    )
}

fn portal(state: &State, command: &PortalCommand, reply: Option<&Reply>) -> Option<AuditRecord> {
    match command {
        PortalCommand::SignIn(user) => {
            let detail =
                format!("{}; {}", user.subject, roles(state, &user.grants, user.unix.as_deref()));
            // Prefer the name in the state: the identity provider's name may belong to another
            // user.
            let name = match reply {
                Some(Reply::Login(id)) if state.principals.get(*id).is_some() => {
                    &*state.principals[*id].name
                }
                _ => &user.name,
            };
            let link = user.link.as_ref().map(|link| format!("; linked by token {}", link.id));
            Some(record("sign-in", &format!("user {name}"), &(detail + &link.unwrap_or_default())))
        }
        PortalCommand::LinkSubject(user, subject, role_source) => {
            let detail = format!("{}, linked to {subject}", sso(Some(*role_source)));
            Some(record("set", &state.name_of(Object::User(*user)), &detail))
        }
        PortalCommand::SetSso(user, role_source) => {
            Some(record("set", &state.name_of(Object::User(*user)), sso(*role_source)))
        }
        PortalCommand::SetWebhooks(_) | PortalCommand::Acknowledge(..) => None,
    }
}

fn sso(role_source: Option<RoleSource>) -> &'static str {
    match role_source {
        None => "no single sign-on",
        Some(RoleSource::Groups) => "single sign-on with the roles of groups",
        Some(RoleSource::Local) => "single sign-on with local roles",
    }
}

fn access(state: &State, command: &Access) -> AuditRecord {
    let object_record =
        |action, object, detail: &str| record(action, &state.name_of(object), detail);
    match command {
        Access::AddUser { name, unix, grants } => {
            record("create", &format!("user {name}"), &roles(state, grants, unix.as_deref()))
        }
        Access::SetUser { user, unix, grants } => {
            object_record("set", Object::User(*user), &roles(state, grants, unix.as_deref()))
        }
        Access::DisableUser { user, disabled } => {
            object_record(if *disabled { "disable" } else { "enable" }, Object::User(*user), "")
        }
        Access::RevokeUser(user) => object_record("revoke", Object::User(*user), ""),
        Access::AddToken { token, scope, .. } => {
            let object = match *scope {
                Scope::Join(pool) => Object::Pool(pool),
                Scope::Login(user) | Scope::Session { user, .. } | Scope::Sso { user, .. } => {
                    Object::User(user)
                }
                Scope::Member => Object::Cluster,
                Scope::Renew(node) => Object::Node(node),
            };
            object_record("invite", object, &format!("token {token}"))
        }
        Access::DropToken(token) => object_record("remove", Object::Token(*token), ""),
        Access::RedeemLogin { token, .. } => object_record("login", Object::Token(*token), ""),
        Access::Revoke { serial, reason, .. } => {
            let serial: String = serial.iter().map(|byte| format!("{byte:02x}")).collect();
            record("revoke", &format!("certificate {serial}"), &because(reason))
        }
        Access::PutSecret { workspace, name, .. } => {
            record("set", &format!("secret {name}"), &in_workspace(state, *workspace))
        }
        Access::DropSecret { workspace, name } => {
            record("remove", &format!("secret {name}"), &in_workspace(state, *workspace))
        }
        Access::JoinMember { token, address, .. } => {
            record("join", &format!("coordinator {address}"), &format!("token {token}"))
        }
        Access::PutRegistryLogin { host, .. } => record("set", &format!("registry {host}"), ""),
        Access::DropRegistryLogin(host) => record("remove", &format!("registry {host}"), ""),
    }
}

fn holder(state: &State, command: &Holder) -> AuditRecord {
    let object_record = |action, object| record(action, &state.name_of(object), "");
    match command {
        Holder::AddWorkspace(name) => record("create", &format!("workspace {name}"), ""),
        Holder::RemoveWorkspace(id) => object_record("remove", Object::Workspace(*id)),
        Holder::AddPool(name, _) => record("create", &format!("pool {name}"), ""),
        Holder::SetPool(id, _) => object_record("set", Object::Pool(*id)),
        Holder::SetSetup(id, _) => object_record("set-setup", Object::Pool(*id)),
        Holder::RemovePool(id) => object_record("remove", Object::Pool(*id)),
        Holder::AddQueue(name, _) => record("create", &format!("queue {name}"), ""),
        Holder::SetQueue(id, _) => object_record("set", Object::Queue(*id)),
        Holder::RemoveQueue(id) => object_record("remove", Object::Queue(*id)),
        Holder::SetLimit(scope, _) => match *scope {
            LimitScope::Queue(id) | LimitScope::EachOwner(id) => {
                object_record("set-quota", Object::Queue(id))
            }
            LimitScope::Workspace(id) => object_record("set-quota", Object::Workspace(id)),
            LimitScope::Owner(id) => object_record("set-quota", Object::User(id)),
        },
        Holder::SetSetting(name, _) => record("set", &format!("setting {name}"), ""),
        Holder::AddMount { workspace, name, .. } => {
            record("create", &format!("volume {name}"), &in_workspace(state, *workspace))
        }
        Holder::SetMount(id, _) => object_record("set", Object::Mount(*id)),
        Holder::RemoveMount(id) => object_record("remove", Object::Mount(*id)),
    }
}

fn node(state: &State, command: &NodeCommand) -> Option<AuditRecord> {
    let node_record =
        |action, node, detail: &str| record(action, &state.name_of(Object::Node(node)), detail);
    Some(match command {
        NodeCommand::Join { token, name, .. } => {
            record("join", &format!("node {name}"), &format!("token {token}"))
        }
        NodeCommand::Maintenance { node, .. } | NodeCommand::GoesDown { node, .. } => {
            node_record("start-maintenance", *node, "")
        }
        NodeCommand::Back(node) => node_record("end-maintenance", *node, ""),
        NodeCommand::Drain { node, plan } => node_record("drain", *node, &because(&plan.reason)),
        NodeCommand::DrainGpu { node, gpu, .. } => {
            node_record("drain", *node, &format!("GPU {gpu}"))
        }
        NodeCommand::Undrain(node) => node_record("undrain", *node, ""),
        NodeCommand::UndrainGpu { node, gpu } => {
            node_record("undrain", *node, &format!("GPU {gpu}"))
        }
        NodeCommand::ConfirmDead(node) => node_record("confirm-dead", *node, ""),
        NodeCommand::Remove(node) => node_record("remove", *node, ""),
        NodeCommand::Check(node) => node_record("check", *node, ""),
        NodeCommand::Notice { node, .. } => node_record("notice", *node, ""),
        NodeCommand::Update { .. }
        | NodeCommand::Suspect { .. }
        | NodeCommand::Lost(_)
        | NodeCommand::Returned { .. }
        | NodeCommand::Lift(_)
        | NodeCommand::PinImage { .. } => return None,
    })
}

fn cluster(command: &Cluster) -> Option<AuditRecord> {
    Some(match command {
        Cluster::RaiseFeatureLevel(raise) => {
            record("raise-level", &Object::Cluster.to_string(), &format!("level: {}", raise.level))
        }
        Cluster::AddMember(id) => record("add", &format!("coordinator {id}"), ""),
        Cluster::RemoveMember(id) => record("remove", &format!("coordinator {id}"), ""),
        Cluster::Initialise { .. }
        | Cluster::LeaderStarted
        | Cluster::Tick
        | Cluster::Restored { .. }
        | Cluster::Members { .. }
        | Cluster::MemberLeft(_)
        | Cluster::CallRoll { .. } => return None,
    })
}

fn provision(state: &State, command: &ProvisionCommand) -> Option<AuditRecord> {
    let object_record = |action, object| record(action, &state.name_of(object), "");
    Some(match command {
        ProvisionCommand::AddService { name, .. } => {
            record("create", &format!("service {name}"), "")
        }
        ProvisionCommand::RemoveService(id) => object_record("remove", Object::Service(*id)),
        ProvisionCommand::Configure { pool, create, settings, .. } => {
            let action = if create.is_some() { "create" } else { "set" };
            record(
                action,
                &format!("pool {pool}"),
                &format!("machines: {} to {}", settings.min, settings.max),
            )
        }
        ProvisionCommand::Drain { machine, .. } => {
            object_record("drain", Object::Machine(*machine))
        }
        ProvisionCommand::Keep(machine) => object_record("undrain", Object::Machine(*machine)),
        ProvisionCommand::Delete { machine, .. } => {
            object_record("remove", Object::Machine(*machine))
        }
        ProvisionCommand::Reboot(machine, _) => object_record("reboot", Object::Machine(*machine)),
        ProvisionCommand::Forget(machine) => object_record("forget", Object::Machine(*machine)),
        ProvisionCommand::SetBudget(key, settings) => {
            let period = match key.period {
                BudgetPeriod::Day => "day",
                BudgetPeriod::Month => "month",
            };
            let object = state.name_of(key.scope.object());
            match settings {
                Some(settings) => {
                    let limit = settings.limit_micros as f64 / 1e6;
                    record("set-budget", &object, &format!("{limit} per {period}"))
                }
                None => record("remove-budget", &object, &format!("per {period}")),
            }
        }
        ProvisionCommand::DeleteUnknown(id, name) => {
            let detail = format!("unknown VM of {}", state.name_of(Object::Service(*id)));
            record("remove", &format!("machine {name}"), &detail)
        }
        ProvisionCommand::SetInstance(..)
        | ProvisionCommand::AcknowledgeAlert(..)
        | ProvisionCommand::Order(_)
        | ProvisionCommand::Observe(_) => return None,
    })
}

fn sharing(state: &State, command: &SharingCommand) -> Option<AuditRecord> {
    Some(match command {
        SharingCommand::Configure(_) => record("set", "scheduler", ""),
        SharingCommand::Entitle(id, share) => {
            let detail = format!("weight: {}", share.weight);
            record("set-share", &state.name_of(Object::Workspace(*id)), &detail)
        }
        SharingCommand::Reserve(reservation) => {
            let detail = format!(
                "{}; nodes: {}",
                in_workspace(state, reservation.workspace),
                reservation.nodes
            );
            record("create", &format!("reservation {}", reservation.name), &detail)
        }
        SharingCommand::Unreserve(name) => record("remove", &format!("reservation {name}"), ""),
        SharingCommand::MarkIdle(..) | SharingCommand::StopIdle(_) => return None,
    })
}
