//! Checks these parts of the state:
//!
//! - the name indexes
//! - the counts of jobs and other objects in workspaces, queues and experiments
//! - the roles of users, and the ids of coordinators
//! - the references between objects

use super::{Checker, Rule};
use crate::command::{QuotaScope, Role, TokenScope};
use crate::state::{DataVersion, SecretName, State};
use crate::table::NamedTable;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use yard_common::id::{DenseId, WorkspaceId};

pub(super) fn check(state: &State, checker: &mut Checker) {
    check_name_index("workspace", &state.workspaces, |workspace| &workspace.name, checker);
    check_name_index("user", &state.principals, |user| &user.name, checker);
    check_name_index("pool", &state.pools, |pool| &pool.name, checker);
    check_name_index("queue", &state.queues, |queue| &queue.name, checker);
    check_name_index("node", &state.nodes, |node| &node.name, checker);
    let stored_index: BTreeMap<_, _> =
        state.experiment_names.iter().map(|(key, id)| (key, *id)).collect();
    let experiments: Vec<_> = state.experiments.iter().collect();
    let experiment_entries = experiments
        .iter()
        .map(|(id, experiment)| ((experiment.workspace, experiment.name.clone()), *id));
    let experiment_entries: Vec<_> = experiment_entries.collect();
    let recomputed_index = experiment_entries.iter().map(|(key, id)| (key, *id)).collect();
    checker.require_eq(Rule::Names, || "experiments".into(), &stored_index, &recomputed_index);
    let stored_index: BTreeMap<_, _> =
        state.volume_names.iter().map(|(key, id)| (key, *id)).collect();
    let volume_entries =
        state.volumes.iter().map(|(id, volume)| ((volume.workspace, volume.name.clone()), id));
    let volume_entries: Vec<_> = volume_entries.collect();
    let recomputed_index = volume_entries.iter().map(|(key, id)| (key, *id)).collect();
    checker.require_eq(Rule::Names, || "volumes".into(), &stored_index, &recomputed_index);
    check_stored_counts(state, checker);
    check_users(state, checker);
    check_references(state, checker);
    check_data(state, checker);
    for (id, _) in state.members.iter() {
        let was_assigned = id.0 <= state.last_member_id;
        let last_id = state.last_member_id;
        checker.require(Rule::CoordinatorIds, was_assigned, || {
            format!("coordinator {id} is above the last assigned id {last_id}")
        });
    }
}

/// Each name maps to the one record that has it.
fn check_name_index<K: DenseId + Debug, T: Clone>(
    kind: &str,
    table: &NamedTable<K, T>,
    name_of: impl Fn(&T) -> &str,
    checker: &mut Checker,
) {
    let stored: BTreeMap<&str, K> = table.names().collect();
    let recomputed: BTreeMap<&str, K> =
        table.iter().map(|(id, record)| (name_of(record), id)).collect();
    checker.require_eq(Rule::Names, || format!("{kind}s by name"), &stored, &recomputed);
    let describe_subject = || format!("names of {kind}s");
    checker.require_eq(Rule::Names, describe_subject, &recomputed.len(), &table.len());
}

/// Each workspace, queue and experiment stores the correct number of its jobs and other objects.
fn check_stored_counts(state: &State, checker: &mut Checker) {
    let rule = Rule::ContentCounts;
    for (id, workspace) in state.workspaces.iter() {
        let job_count = state.jobs.iter().filter(|(_, job)| job.workspace == id).count() as u64;
        checker.require_eq(
            rule,
            || format!("workspace {id}, jobs"),
            &workspace.job_count,
            &job_count,
        );
        let experiment_count =
            state.experiments.iter().filter(|(_, experiment)| experiment.workspace == id).count();
        let volume_count =
            state.volumes.iter().filter(|(_, volume)| volume.workspace == id).count();
        let secret_count = state.secrets.iter().filter(|(key, _)| key.workspace == id).count();
        let non_job_object_count = (experiment_count + volume_count + secret_count) as u64;
        checker.require_eq(
            rule,
            || format!("workspace {id}, objects"),
            &workspace.non_job_object_count,
            &non_job_object_count,
        );
    }
    for (id, queue) in state.queues.iter() {
        let job_count = state.jobs.iter().filter(|(_, job)| job.queue == id).count() as u64;
        checker.require_eq(rule, || format!("queue {id}, jobs"), &queue.job_count, &job_count);
    }
    for (id, experiment) in state.experiments.iter() {
        let job_count =
            state.jobs.iter().filter(|(_, job)| job.experiment == Some(id)).count() as u64;
        checker.require_eq(
            rule,
            || format!("experiment {id}, jobs"),
            &experiment.job_count,
            &job_count,
        );
        checker.require(rule, job_count > 0, || format!("experiment {id} has no jobs"));
    }
}

/// The cluster has an admin. Each user has at most one role per workspace, and those workspaces
/// exist.
fn check_users(state: &State, checker: &mut Checker) {
    let mut admins = state.principals.iter().filter(|(_, user)| user.has_role(Role::Admin, None));
    let has_admin = admins.next().is_some();
    checker.require(Rule::Admin, state.cluster.is_none() || has_admin, || "no admin exists".into());
    for (id, user) in state.principals.iter() {
        let role_workspaces: BTreeSet<_> =
            user.role_grants.iter().map(|grant| grant.workspace).collect();
        checker.require(Rule::References, role_workspaces.len() == user.role_grants.len(), || {
            format!("user {id} has two roles in one workspace")
        });
        for workspace in role_workspaces.into_iter().flatten() {
            require_workspace(state, workspace, || format!("a role of user {id}"), checker);
        }
    }
}

fn require_workspace(
    state: &State,
    id: WorkspaceId,
    describe_referrer: impl FnOnce() -> String,
    checker: &mut Checker,
) {
    let exists = state.workspaces.get(id).is_some();
    checker.require(Rule::References, exists, || {
        format!("{}: workspace {id} is missing", describe_referrer())
    });
}

/// Every object that a job, queue, quota, token, secret or volume refers to exists.
fn check_references(state: &State, checker: &mut Checker) {
    let rule = Rule::References;
    for (id, job) in state.jobs.iter() {
        require_workspace(state, job.workspace, || format!("job {id}"), checker);
        let has_queue = state.queues.get(job.queue).is_some();
        checker.require(rule, has_queue, || format!("job {id}: queue {} is missing", job.queue));
        let has_owner = state.principals.get(job.owner).is_some();
        checker.require(rule, has_owner, || format!("job {id}: owner {} is missing", job.owner));
        let workspace_of = |id| state.experiments.get(id).map(|experiment| experiment.workspace);
        let is_in_same_workspace =
            job.experiment.is_none_or(|experiment| workspace_of(experiment) == Some(job.workspace));
        checker.require(rule, is_in_same_workspace, || {
            format!("job {id}: experiment of another workspace")
        });
        let mut task_shapes =
            std::iter::once(&job.compiled.shape).chain(&job.compiled.other_shapes);
        let is_missing = |pool| state.pools.get(pool).is_none();
        let needs_missing_pool = task_shapes
            .any(|task_shape| task_shape.pool.is_some_and(is_missing))
            && !job.state.is_terminal();
        checker.require(rule, !needs_missing_pool, || format!("job {id} names a missing pool"));
    }
    for (id, queue) in state.queues.iter() {
        let missing_pool =
            queue.settings.pools.iter().find(|pool| state.pools.get(**pool).is_none());
        checker.require(rule, missing_pool.is_none(), || {
            format!("queue {id} names the missing pool {missing_pool:?}")
        });
    }
    for (scope, _) in state.quota_table.quotas() {
        let exists = match *scope {
            QuotaScope::Queue(id) | QuotaScope::EachOwnerInQueue(id) => {
                state.queues.get(id).is_some()
            }
            QuotaScope::Workspace(id) => state.workspaces.get(id).is_some(),
            QuotaScope::Owner(id) => state.principals.get(id).is_some(),
        };
        checker.require(rule, exists, || format!("a quota names the missing {scope:?}"));
    }
    for (id, token) in state.tokens.iter() {
        let exists = match token.scope {
            TokenScope::JoinPool(pool) => state.pools.get(pool).is_some(),
            TokenScope::Login(user)
            | TokenScope::Session { user, .. }
            | TokenScope::SsoLink { user, .. } => state.principals.get(user).is_some(),
            TokenScope::RenewNodeCertificate(node) => state.nodes.get(node).is_some(),
            TokenScope::JoinAsCoordinator => true,
        };
        checker.require(rule, exists, || format!("token {id} names the missing {:?}", token.scope));
    }
    for (key, _) in state.secrets.range(..SecretName::of_registry("")) {
        match key.as_personal() {
            Some((user, name)) => {
                checker.require(rule, state.principals.get(user).is_some(), || {
                    format!("personal secret {name} belongs to the missing user {user}")
                })
            }
            None => {
                require_workspace(state, key.workspace, || format!("secret {}", key.name), checker);
            }
        }
    }
    for (id, volume) in state.volumes.iter() {
        require_workspace(state, volume.workspace, || format!("volume {id}"), checker);
    }
}

/// Named data is in a workspace and indexed, and the versions that unfinished jobs read exist.
fn check_data(state: &State, checker: &mut Checker) {
    let rule = Rule::References;
    for (workspace, key, DataVersion { tree, .. }) in state.data.iter() {
        require_workspace(state, workspace, || format!("data {}", key.name), checker);
        let is_indexed = state.data.refers_to(tree.owner, &tree.manifest_hash);
        checker.require(rule, is_indexed, || format!("the tree of {key:?} is not indexed"));
    }
    for (id, job) in state.jobs.iter().filter(|(_, job)| !job.state.is_terminal()) {
        for pin in job.compiled.pinned_data.iter().flatten() {
            let exists = state.data.get(job.workspace, &pin.name, Some(pin.number)).is_some();
            checker.require(rule, exists, || format!("job {id} reads the missing {pin:?}"));
        }
    }
}
