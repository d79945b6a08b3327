//! Audits name indexes, the counts of workspaces, queues and experiments, and references.

use super::{Findings, Rule};
use crate::command::{LimitScope, Role, Scope};
use crate::state::SecretName;
use crate::state::State;
use crate::table::Named;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use yard_common::id::{Dense, WorkspaceId};

pub(super) fn check(state: &State, findings: &mut Findings) {
    check_named("workspace", &state.workspaces, |workspace| &workspace.name, findings);
    check_named("user", &state.principals, |user| &user.name, findings);
    check_named("pool", &state.pools, |pool| &pool.name, findings);
    check_named("queue", &state.queues, |queue| &queue.name, findings);
    check_named("node", &state.nodes, |node| &node.name, findings);
    let stored: BTreeMap<_, _> =
        state.experiment_names.iter().map(|(key, id)| (key, *id)).collect();
    let experiments: Vec<_> = state.experiments.iter().collect();
    let names = experiments
        .iter()
        .map(|(id, experiment)| ((experiment.workspace, experiment.name.clone()), *id));
    let names: Vec<_> = names.collect();
    let recomputed = names.iter().map(|(key, id)| (key, *id)).collect();
    findings.same(Rule::Names, || "experiments".into(), &stored, &recomputed);
    let stored: BTreeMap<_, _> = state.mount_names.iter().map(|(key, id)| (key, *id)).collect();
    let names = state.mounts.iter().map(|(id, mount)| ((mount.workspace, mount.name.clone()), id));
    let names: Vec<_> = names.collect();
    let recomputed = names.iter().map(|(key, id)| (key, *id)).collect();
    findings.same(Rule::Names, || "volumes".into(), &stored, &recomputed);
    check_counts(state, findings);
    check_users(state, findings);
    check_references(state, findings);
    for (id, _) in state.members.iter() {
        let was_assigned = id.0 <= state.member_last;
        let last = state.member_last;
        findings.expect(Rule::Members, was_assigned, || {
            format!("member {id}, and the last was {last}")
        });
    }
}

/// Each name maps to the one record that has it.
fn check_named<K: Dense + Debug, T: Clone>(
    kind: &str,
    table: &Named<K, T>,
    name_of: impl Fn(&T) -> &str,
    findings: &mut Findings,
) {
    let stored: BTreeMap<&str, K> = table.names().collect();
    let recomputed: BTreeMap<&str, K> =
        table.iter().map(|(id, record)| (name_of(record), id)).collect();
    findings.same(Rule::Names, || format!("{kind}s by name"), &stored, &recomputed);
    let describe = || format!("names of {kind}s");
    findings.same(Rule::Names, describe, &recomputed.len(), &table.len());
}

fn check_counts(state: &State, findings: &mut Findings) {
    let rule = Rule::HolderCounts;
    for (id, workspace) in state.workspaces.iter() {
        let jobs = state.jobs.iter().filter(|(_, job)| job.workspace == id).count() as u64;
        findings.same(rule, || format!("workspace {id}, jobs"), &workspace.jobs, &jobs);
        let experiments =
            state.experiments.iter().filter(|(_, experiment)| experiment.workspace == id).count();
        let mounts = state.mounts.iter().filter(|(_, mount)| mount.workspace == id).count();
        let secrets = state.secrets.iter().filter(|(key, _)| key.workspace == id).count();
        let contents = (experiments + mounts + secrets) as u64;
        findings.same(rule, || format!("workspace {id}, holds"), &workspace.holds, &contents);
    }
    for (id, queue) in state.queues.iter() {
        let jobs = state.jobs.iter().filter(|(_, job)| job.queue == id).count() as u64;
        findings.same(rule, || format!("queue {id}, jobs"), &queue.jobs, &jobs);
    }
    for (id, experiment) in state.experiments.iter() {
        let jobs = state.jobs.iter().filter(|(_, job)| job.experiment == Some(id)).count() as u64;
        findings.same(rule, || format!("experiment {id}, jobs"), &experiment.jobs, &jobs);
        findings.expect(rule, jobs > 0, || format!("experiment {id} is empty, but here"));
    }
}

fn check_users(state: &State, findings: &mut Findings) {
    let mut admins = state.principals.iter().filter(|(_, user)| user.has(Role::Admin, None));
    let has_admin = admins.next().is_some();
    findings.expect(Rule::Admin, state.cluster.is_none() || has_admin, || "none is left".into());
    for (id, user) in state.principals.iter() {
        let scopes: BTreeSet<_> = user.grants.iter().map(|grant| grant.workspace).collect();
        findings.expect(Rule::References, scopes.len() == user.grants.len(), || {
            format!("user {id} has two roles in one place")
        });
        for workspace in scopes.into_iter().flatten() {
            expect_workspace(state, workspace, || format!("a role of user {id}"), findings);
        }
    }
}

fn expect_workspace(
    state: &State,
    id: WorkspaceId,
    describe: impl FnOnce() -> String,
    findings: &mut Findings,
) {
    let exists = state.workspaces.get(id).is_some();
    findings.expect(Rule::References, exists, || format!("{}: workspace {id} is gone", describe()));
}

fn check_references(state: &State, findings: &mut Findings) {
    let rule = Rule::References;
    for (id, job) in state.jobs.iter() {
        expect_workspace(state, job.workspace, || format!("job {id}"), findings);
        let has_queue = state.queues.get(job.queue).is_some();
        findings.expect(rule, has_queue, || format!("job {id}: queue {} is gone", job.queue));
        let has_owner = state.principals.get(job.owner).is_some();
        findings.expect(rule, has_owner, || format!("job {id}: owner {} is gone", job.owner));
        let workspace_of = |id| state.experiments.get(id).map(|experiment| experiment.workspace);
        let in_same_workspace =
            job.experiment.is_none_or(|experiment| workspace_of(experiment) == Some(job.workspace));
        findings.expect(rule, in_same_workspace, || {
            format!("job {id}: experiment of another workspace")
        });
        let mut shapes = std::iter::once(&job.plan.shape).chain(&job.plan.any_of);
        let is_missing = |pool| state.pools.get(pool).is_none();
        let is_dangling =
            shapes.any(|shape| shape.pool.is_some_and(is_missing)) && !job.state.is_terminal();
        findings.expect(rule, !is_dangling, || format!("job {id} names a pool that is gone"));
    }
    for (id, queue) in state.queues.iter() {
        let missing = queue.set.pools.iter().find(|pool| state.pools.get(**pool).is_none());
        findings.expect(rule, missing.is_none(), || format!("queue {id} names {missing:?}: gone"));
    }
    for (scope, _) in state.holdings.limits() {
        let exists = match *scope {
            LimitScope::Queue(id) | LimitScope::EachOwner(id) => state.queues.get(id).is_some(),
            LimitScope::Workspace(id) => state.workspaces.get(id).is_some(),
            LimitScope::Owner(id) => state.principals.get(id).is_some(),
        };
        findings.expect(rule, exists, || format!("a limit on {scope:?}, which is gone"));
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
        findings.expect(rule, exists, || format!("token {id} is for {:?}: gone", token.scope));
    }
    for (key, _) in state.secrets.range(..SecretName::of_registry("")) {
        expect_workspace(state, key.workspace, || format!("secret {}", key.name), findings);
    }
    for (id, mount) in state.mounts.iter() {
        expect_workspace(state, mount.workspace, || format!("volume {id}"), findings);
    }
}
