//! Audits name indexes, the counts of workspaces, queues and experiments, users' roles, coordinator
//! ids, and references between objects.

use super::{Findings, Rule};
use crate::command::{LimitScope, Role, Scope};
use crate::state::{SecretName, State};
use crate::table::Named;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use yard_common::id::{Dense, WorkspaceId};

pub(super) fn check(state: &State, auditor: &mut Findings) {
    check_named("workspace", &state.workspaces, |workspace| &workspace.name, auditor);
    check_named("user", &state.principals, |user| &user.name, auditor);
    check_named("pool", &state.pools, |pool| &pool.name, auditor);
    check_named("queue", &state.queues, |queue| &queue.name, auditor);
    check_named("node", &state.nodes, |node| &node.name, auditor);
    let stored: BTreeMap<_, _> =
        state.experiment_names.iter().map(|(key, id)| (key, *id)).collect();
    let experiments: Vec<_> = state.experiments.iter().collect();
    let names = experiments
        .iter()
        .map(|(id, experiment)| ((experiment.workspace, experiment.name.clone()), *id));
    let names: Vec<_> = names.collect();
    let recomputed = names.iter().map(|(key, id)| (key, *id)).collect();
    auditor.same(Rule::Names, || "experiments".into(), &stored, &recomputed);
    let stored: BTreeMap<_, _> = state.mount_names.iter().map(|(key, id)| (key, *id)).collect();
    let names =
        state.mounts.iter().map(|(id, volume)| ((volume.workspace, volume.name.clone()), id));
    let names: Vec<_> = names.collect();
    let recomputed = names.iter().map(|(key, id)| (key, *id)).collect();
    auditor.same(Rule::Names, || "volumes".into(), &stored, &recomputed);
    check_counts(state, auditor);
    check_users(state, auditor);
    check_references(state, auditor);
    for (id, _) in state.members.iter() {
        let was_assigned = id.0 <= state.member_last;
        let last_id = state.member_last;
        auditor.expect(Rule::Members, was_assigned, || {
            format!("member {id}, and the last was {last_id}")
        });
    }
}

/// Each name maps to the one record that has it.
fn check_named<K: Dense + Debug, T: Clone>(
    kind: &str,
    table: &Named<K, T>,
    name_of: impl Fn(&T) -> &str,
    auditor: &mut Findings,
) {
    let stored: BTreeMap<&str, K> = table.names().collect();
    let recomputed: BTreeMap<&str, K> =
        table.iter().map(|(id, record)| (name_of(record), id)).collect();
    auditor.same(Rule::Names, || format!("{kind}s by name"), &stored, &recomputed);
    let describe = || format!("names of {kind}s");
    auditor.same(Rule::Names, describe, &recomputed.len(), &table.len());
}

/// Workspaces, queues and experiments count their contents correctly.
fn check_counts(state: &State, auditor: &mut Findings) {
    let rule = Rule::HolderCounts;
    for (id, workspace) in state.workspaces.iter() {
        let job_count = state.jobs.iter().filter(|(_, job)| job.workspace == id).count() as u64;
        auditor.same(rule, || format!("workspace {id}, jobs"), &workspace.jobs, &job_count);
        let experiment_count =
            state.experiments.iter().filter(|(_, experiment)| experiment.workspace == id).count();
        let volume_count = state.mounts.iter().filter(|(_, volume)| volume.workspace == id).count();
        let secret_count = state.secrets.iter().filter(|(key, _)| key.workspace == id).count();
        let object_count = (experiment_count + volume_count + secret_count) as u64;
        auditor.same(rule, || format!("workspace {id}, holds"), &workspace.holds, &object_count);
    }
    for (id, queue) in state.queues.iter() {
        let job_count = state.jobs.iter().filter(|(_, job)| job.queue == id).count() as u64;
        auditor.same(rule, || format!("queue {id}, jobs"), &queue.jobs, &job_count);
    }
    for (id, experiment) in state.experiments.iter() {
        let job_count =
            state.jobs.iter().filter(|(_, job)| job.experiment == Some(id)).count() as u64;
        auditor.same(rule, || format!("experiment {id}, jobs"), &experiment.jobs, &job_count);
        auditor.expect(rule, job_count > 0, || format!("experiment {id} is empty, but here"));
    }
}

/// The cluster has an admin, and each user has at most one role in each existing workspace.
fn check_users(state: &State, auditor: &mut Findings) {
    let mut admins = state.principals.iter().filter(|(_, user)| user.has(Role::Admin, None));
    let has_admin = admins.next().is_some();
    auditor.expect(Rule::Admin, state.cluster.is_none() || has_admin, || "none is left".into());
    for (id, user) in state.principals.iter() {
        let role_workspaces: BTreeSet<_> =
            user.grants.iter().map(|grant| grant.workspace).collect();
        auditor.expect(Rule::References, role_workspaces.len() == user.grants.len(), || {
            format!("user {id} has two roles in one place")
        });
        for workspace in role_workspaces.into_iter().flatten() {
            expect_workspace(state, workspace, || format!("a role of user {id}"), auditor);
        }
    }
}

fn expect_workspace(
    state: &State,
    id: WorkspaceId,
    describe: impl FnOnce() -> String,
    auditor: &mut Findings,
) {
    let exists = state.workspaces.get(id).is_some();
    auditor.expect(Rule::References, exists, || format!("{}: workspace {id} is gone", describe()));
}

/// Every object that a job, queue, quota, token, secret or volume refers to exists.
fn check_references(state: &State, auditor: &mut Findings) {
    let rule = Rule::References;
    for (id, job) in state.jobs.iter() {
        expect_workspace(state, job.workspace, || format!("job {id}"), auditor);
        let has_queue = state.queues.get(job.queue).is_some();
        auditor.expect(rule, has_queue, || format!("job {id}: queue {} is gone", job.queue));
        let has_owner = state.principals.get(job.owner).is_some();
        auditor.expect(rule, has_owner, || format!("job {id}: owner {} is gone", job.owner));
        let workspace_of = |id| state.experiments.get(id).map(|experiment| experiment.workspace);
        let in_same_workspace =
            job.experiment.is_none_or(|experiment| workspace_of(experiment) == Some(job.workspace));
        auditor.expect(rule, in_same_workspace, || {
            format!("job {id}: experiment of another workspace")
        });
        let mut requests = std::iter::once(&job.plan.shape).chain(&job.plan.any_of);
        let is_missing = |pool| state.pools.get(pool).is_none();
        let is_dangling = requests.any(|request| request.pool.is_some_and(is_missing))
            && !job.state.is_terminal();
        auditor.expect(rule, !is_dangling, || format!("job {id} names a pool that is gone"));
    }
    for (id, queue) in state.queues.iter() {
        let missing_pool = queue.set.pools.iter().find(|pool| state.pools.get(**pool).is_none());
        auditor.expect(rule, missing_pool.is_none(), || {
            format!("queue {id} names {missing_pool:?}: gone")
        });
    }
    for (scope, _) in state.holdings.limits() {
        let exists = match *scope {
            LimitScope::Queue(id) | LimitScope::EachOwner(id) => state.queues.get(id).is_some(),
            LimitScope::Workspace(id) => state.workspaces.get(id).is_some(),
            LimitScope::Owner(id) => state.principals.get(id).is_some(),
        };
        auditor.expect(rule, exists, || format!("a limit on {scope:?}, which is gone"));
    }
    for (id, token) in state.tokens.iter() {
        let exists = match token.scope {
            Scope::Join(pool) => state.pools.get(pool).is_some(),
            Scope::Login(user) | Scope::Session { user, .. } | Scope::Sso { user, .. } => {
                state.principals.get(user).is_some()
            }
            Scope::Renew(node) => state.nodes.get(node).is_some(),
            Scope::Member => true,
        };
        auditor.expect(rule, exists, || format!("token {id} is for {:?}: gone", token.scope));
    }
    // Registry credentials belong to no workspace, and sort after all other secrets.
    for (key, _) in state.secrets.range(..SecretName::of_registry("")) {
        expect_workspace(state, key.workspace, || format!("secret {}", key.name), auditor);
    }
    for (id, volume) in state.mounts.iter() {
        expect_workspace(state, volume.workspace, || format!("volume {id}"), auditor);
    }
}
