//! The cluster's configuration: workspaces, pools, queues, quotas, settings and volumes.
//!
//! An object cannot be removed while another one refers to it, and those named `default` can never
//! be removed. Removing an object also removes its quotas and the roles in it.

use super::cluster::DEFAULT;
use super::image::check_images;
use super::validation::{at_most_bytes, between, check_capacity, check_name, duration_between};
use super::{Context, QUOTED_CHARS_MAX};
use crate::command::{
    Holder, HolderLimit, LimitScope, Object, PoolChange, PoolMount, QueueChange, Rejection, Reply,
    Scope, Setup, SetupId, capability, check_needs,
};
use crate::detail;
use crate::feature;
use crate::launch::{MountSpec, overlap, stored_volume};
use crate::lease::{LEASE_MS_MAX, LEASE_MS_MIN};
use crate::limits::{
    DEFINITION_BYTES_MAX, DEFINITIONS_MAX, DURATION_MS_MAX, FENCE_MS_MAX, FENCE_MS_MIN,
    HOLDERS_MAX, PRIORITY_ABS_MAX, REASON_BYTES_MAX,
};
use crate::provision::BudgetScope;
use crate::state::{Mount, Pool, Queue, SecretName, State, Workspace};
use yard_common::egress::NETWORKS_MAX;
use yard_common::id::{MountId, PoolId, QueueId, WorkspaceId};

impl State {
    pub(super) fn run_holder(
        &mut self,
        context: &mut Context,
        command: &Holder,
    ) -> Result<Reply, Rejection> {
        match command {
            Holder::AddWorkspace(name) => self.add_workspace(context, name),
            Holder::RemoveWorkspace(id) => self.remove_workspace(context, *id),
            Holder::AddPool(name, settings) => self.add_pool(context, name, settings),
            Holder::SetPool(id, settings) => self.set_pool(context, *id, settings),
            Holder::RemovePool(id) => self.remove_pool(context, *id),
            Holder::AddQueue(name, settings) => self.add_queue(context, name, settings),
            Holder::SetQueue(id, settings) => self.set_queue(context, *id, settings),
            Holder::RemoveQueue(id) => self.remove_queue(context, *id),
            Holder::SetLimit(scope, quota) => self.set_limit(context, *scope, *quota),
            Holder::SetSetting(name, value) => self.set_setting(context, name, value.as_deref()),
            Holder::AddMount { workspace, name, definition } => {
                self.add_mount(context, *workspace, name, definition)
            }
            Holder::SetMount(id, definition) => self.set_mount(context, *id, definition),
            Holder::RemoveMount(id) => self.remove_mount(context, *id),
            Holder::SetSetup(id, setup) => self.set_setup(context, *id, setup.as_ref()),
        }
    }

    pub(super) fn add_workspace(
        &mut self,
        context: &mut Context,
        name: &str,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        if let Some(existing) = self.workspaces.find(name) {
            return Err(Rejection::AlreadyExists(Object::Workspace(existing)));
        }
        check_capacity(detail::too_many_workspaces, self.workspaces.len(), HOLDERS_MAX)?;
        let workspace = Workspace { name: name.into(), jobs: 0, holds: 0 };
        Ok(announce_created(context, Object::Workspace(self.workspaces.push(name, workspace))))
    }

    fn remove_workspace(
        &mut self,
        context: &mut Context,
        id: WorkspaceId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Workspace(id);
        let workspace = self.workspaces.get(id).ok_or(Rejection::NotFound(object))?;
        let Workspace { name, jobs: job_count, holds: object_count } = workspace.clone();
        check_not_default(object, &name)?;
        if job_count + object_count > 0 {
            let problem = detail::workspace_not_empty(job_count, object_count);
            return Err(Rejection::InUse(object, problem));
        }
        self.check_unreserved(object)?;
        self.workspaces.remove(id, &name);
        self.close_accounts(id);
        self.remove_budgets(BudgetScope::Workspace(id));
        self.holdings.set_limit(LimitScope::Workspace(id), None);
        let users_with_role = self
            .principals
            .iter()
            .filter(|(_, user)| user.grants.iter().any(|grant| grant.workspace == Some(id)));
        let user_ids: Vec<_> = users_with_role.map(|(user_id, _)| user_id).collect();
        for user_id in user_ids {
            self.principals[user_id].grants.retain(|grant| grant.workspace != Some(id));
            context.changed(Object::User(user_id));
        }
        context.changed(object);
        Ok(Reply::Done)
    }

    pub(super) fn add_pool(
        &mut self,
        context: &mut Context,
        name: &str,
        settings: &PoolChange,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        self.check_pool_settings(settings)?;
        if let Some(existing) = self.pools.find(name) {
            return Err(Rejection::AlreadyExists(Object::Pool(existing)));
        }
        check_capacity(detail::too_many_pools, self.pools.len(), HOLDERS_MAX)?;
        let settings = merge_pool_settings(settings, PoolChange::default());
        let pool = Pool {
            name: name.into(),
            able: self.required_capabilities(&settings),
            set: settings,
            nodes: 0,
            floor: None,
            setup: None,
            setup_id: SetupId::default(),
            sizes: (self.feature_level >= feature::NODE_FAULTS).then(Vec::new),
        };
        Ok(announce_created(context, Object::Pool(self.pools.push(name, pool))))
    }

    fn set_pool(
        &mut self,
        context: &mut Context,
        id: PoolId,
        change: &PoolChange,
    ) -> Result<Reply, Rejection> {
        self.check_pool_settings(change)?;
        let pool = self.pools.get(id).ok_or(Rejection::NotFound(Object::Pool(id)))?;
        self.pools[id].set = merge_pool_settings(change, pool.set.clone());
        self.settle_pool(context, id);
        Ok(Reply::Done)
    }

    /// Recomputes which capabilities a pool requires, and which of its nodes are healthy, after a
    /// change of its settings or volumes.
    fn settle_pool(&mut self, context: &mut Context, id: PoolId) {
        self.pools[id].able = self.required_capabilities(&self.pools[id].set);
        let pool = self.pools[id].clone();
        // A node takes no new work until it has checked each required path and found it.
        let pool_nodes = self.nodes.iter().filter(|(_, node)| node.pool == id);
        let health_changes: Vec<_> = pool_nodes
            .filter_map(|(node_id, node)| {
                let is_unhealthy = pool.is_unwell(&node.facts);
                (is_unhealthy != node.unwell).then_some((node_id, is_unhealthy))
            })
            .collect();
        for (node_id, is_unhealthy) in health_changes {
            self.nodes[node_id].unwell = is_unhealthy;
            context.changed(Object::Node(node_id));
            if is_unhealthy {
                self.reclaim_node(context, node_id);
            }
        }
        context.changed(Object::Pool(id));
    }

    /// The capabilities that a pool's nodes need for its volumes and network restrictions.
    fn required_capabilities(&self, settings: &PoolChange) -> Option<Vec<Box<str>>> {
        if settings.mounts.is_none() && settings.networks.is_none() {
            return None;
        }
        let volumes = settings.mounts.iter().flatten().filter_map(|mount| self.volume_of(mount));
        let volume_capabilities = volumes.flat_map(|volume| {
            let saves_results = volume.has_server() && !volume.read_only;
            let mount_capability = capability::of_mount(&volume.kind);
            let tuning_capability =
                volume.has_tuning_options().then(|| capability::BUCKET_OPTIONS.into());
            let save_capability = saves_results.then(|| capability::SAVE.into());
            [volume.answers, save_capability, tuning_capability, Some(mount_capability)]
                .into_iter()
                .flatten()
        });
        let egress_capability = settings.networks.as_ref().map(|_| capability::EGRESS.into());
        let mut capabilities: Vec<Box<str>> =
            volume_capabilities.chain(egress_capability).collect();
        capabilities.sort_unstable();
        capabilities.dedup();
        Some(capabilities)
    }

    /// The definition of a volume that a pool mounts for all of its jobs.
    fn volume_of(&self, mount: &PoolMount) -> Option<MountSpec> {
        let id = self.mount_names.get(&(mount.workspace, mount.name.as_str().into()))?;
        stored_volume(mount.workspace, &self.mounts.get(*id)?.definition)
    }

    /// Checks that the secret of a pool's volume exists: without it, no job in the pool could
    /// start.
    fn check_volume_secret(
        &self,
        workspace: WorkspaceId,
        volume: Option<MountSpec>,
    ) -> Result<(), Rejection> {
        let Some(name) = volume.and_then(|volume| volume.secret) else { return Ok(()) };
        let key = SecretName { workspace, name };
        if self.secrets.contains(&key) {
            return Ok(());
        }
        let workspace_key = self.key_of(Object::Workspace(workspace));
        Err(Rejection::invalid("mounts", detail::no_such_secret(workspace_key, &key.name)))
    }

    /// A pool that mounts a volume which uses this secret, if any.
    pub(super) fn pool_that_needs(&self, key: &SecretName) -> Option<PoolId> {
        let uses_secret = |mount: &PoolMount| {
            mount.workspace == key.workspace
                && self
                    .volume_of(mount)
                    .is_some_and(|volume| volume.secret.as_ref() == Some(&key.name))
        };
        let mut pools = self.pools.iter();
        pools.find(|(_, pool)| pool.set.mounts.iter().flatten().any(uses_secret)).map(|(id, _)| id)
    }

    /// Validates a pool's settings.
    fn check_pool_settings(&self, settings: &PoolChange) -> Result<(), Rejection> {
        at_most_bytes("description", settings.description.as_bytes(), REASON_BYTES_MAX)?;
        if let Some(Err(problem)) = settings.needs.as_deref().map(check_needs) {
            return Err(Rejection::invalid("needs", problem));
        }
        let mounts = settings.mounts.as_deref().unwrap_or_default();
        let paths: Vec<String> = mounts.iter().map(|mount| mount.path.clone()).collect();
        check_needs(&paths).map_err(|problem| Rejection::invalid("mounts", problem))?;
        let volume_key = |mount: &PoolMount| (mount.workspace, mount.name.as_str().into());
        if let Some(unknown_mount) =
            mounts.iter().find(|mount| !self.mount_names.contains(&volume_key(mount)))
        {
            let workspace_key = self.key_of(Object::Workspace(unknown_mount.workspace));
            let quoted_name = detail::quote(&unknown_mount.name, QUOTED_CHARS_MAX);
            let problem = detail::no_such_volume(workspace_key, quoted_name);
            return Err(Rejection::invalid("mounts", problem));
        }
        for (index, mount) in mounts.iter().enumerate() {
            if let Some(earlier_mount) =
                mounts[..index].iter().find(|earlier| overlap(&earlier.path, &mount.path))
            {
                let problem = detail::mounts_overlap(&mount.path, &earlier_mount.path);
                return Err(Rejection::invalid("mounts", problem));
            }
            self.check_volume_secret(mount.workspace, self.volume_of(mount))?;
        }
        if let Some(policy) = &settings.networks {
            between("networks", policy.allow.len().max(policy.deny.len()), 0, NETWORKS_MAX)?;
            let invalid_network =
                |entry| detail::not_a_network(detail::quote(entry, QUOTED_CHARS_MAX));
            policy
                .rules([])
                .map_err(|entry| Rejection::invalid("networks", invalid_network(entry)))?;
        }
        check_images(settings)?;
        if let Some(fence_ms) = settings.fence_ms.filter(|duration_ms| *duration_ms > 0) {
            duration_between("fence_ms", fence_ms, FENCE_MS_MIN, FENCE_MS_MAX)?;
        }
        if settings.lease_ms == 0 {
            return Ok(());
        }
        duration_between("lease_ms", settings.lease_ms, LEASE_MS_MIN, LEASE_MS_MAX)
    }

    /// The pools that mount a volume for all of their jobs.
    fn pools_with(&self, mount: &Mount) -> Vec<PoolId> {
        let is_same_volume = |pool_mount: &PoolMount| {
            pool_mount.workspace == mount.workspace && *pool_mount.name == *mount.name
        };
        let mounts_volume = |pool: &Pool| pool.set.mounts.iter().flatten().any(is_same_volume);
        self.pools.iter().filter(|(_, pool)| mounts_volume(pool)).map(|(id, _)| id).collect()
    }

    /// Sets the setup that each node of a pool must run before it takes work. From this command on,
    /// nodes that have not run it take no new work, even before they receive it. An identical setup
    /// is no change, and does not run again.
    fn set_setup(
        &mut self,
        context: &mut Context,
        id: PoolId,
        setup: Option<&Setup>,
    ) -> Result<Reply, Rejection> {
        if let Some(Err((field, problem))) = setup.map(Setup::check) {
            return Err(Rejection::invalid(field, problem));
        }
        let pool = self.pools.get_mut(id).ok_or(Rejection::NotFound(Object::Pool(id)))?;
        if pool.setup.as_ref() == setup {
            return Ok(Reply::Done);
        }
        pool.setup = setup.cloned();
        pool.setup_id = pool.setup_id.next(setup);
        let pool = pool.clone();
        let pool_nodes = self.nodes.iter().filter(|(_, node)| node.pool == id);
        let setup_changes: Vec<_> = pool_nodes
            .filter_map(|(node_id, node)| {
                let is_setup_due = pool.is_setup_due(&node.facts, node.machine.is_some());
                (is_setup_due != node.setup_due).then_some((node_id, is_setup_due))
            })
            .collect();
        for (node_id, is_setup_due) in setup_changes {
            self.nodes[node_id].setup_due = is_setup_due;
            context.changed(Object::Node(node_id));
            if is_setup_due {
                self.reclaim_node(context, node_id);
            }
        }
        context.changed(Object::Pool(id));
        // Measure the pool's shapes again: the setup may install a driver for GPUs that no machine
        // has reported so far.
        let discard_all = true;
        self.forget_measurements(context, id, discard_all);
        Ok(Reply::Done)
    }

    fn remove_pool(&mut self, context: &mut Context, id: PoolId) -> Result<Reply, Rejection> {
        let object = Object::Pool(id);
        let pool = self.pools.get(id).ok_or(Rejection::NotFound(object))?;
        let name = pool.name.clone();
        let node_count = pool.nodes;
        check_not_default(object, &name)?;
        self.check_no_machines(id)?;
        self.check_unreserved(object)?;
        if node_count > 0 {
            return Err(Rejection::InUse(object, detail::pool_not_empty(node_count)));
        }
        if let Some(referrer) = self.user_of_pool(id) {
            let referrer_key = self.key_of(referrer);
            return Err(Rejection::InUse(object, detail::pool_referenced(referrer_key)));
        }
        self.pools.remove(id, &name);
        self.managed_pools.remove(&id);
        self.remove_budgets(BudgetScope::Pool(id));
        self.drop_tokens(context, |token| token.scope == Scope::Join(id));
        context.changed(object);
        Ok(Reply::Done)
    }

    /// A queue or an unfinished job that refers to a pool, if any.
    fn user_of_pool(&self, id: PoolId) -> Option<Object> {
        let mut queues = self.queues.iter();
        if let Some((queue_id, _)) = queues.find(|(_, queue)| queue.set.pools.contains(&id)) {
            return Some(Object::Queue(queue_id));
        }
        let mut unfinished_jobs = self.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
        let job = unfinished_jobs.find(|(_, job)| {
            let mut shapes = std::iter::once(&job.plan.shape).chain(&job.plan.any_of);
            shapes.any(|shape| shape.pool == Some(id))
        });
        job.map(|(id, _)| Object::Job(id))
    }

    pub(super) fn add_queue(
        &mut self,
        context: &mut Context,
        name: &str,
        settings: &QueueChange,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        self.check_queue_settings(settings)?;
        if let Some(existing) = self.queues.find(name) {
            return Err(Rejection::AlreadyExists(Object::Queue(existing)));
        }
        check_capacity(detail::too_many_queues, self.queues.len(), HOLDERS_MAX)?;
        let queue = Queue { name: name.into(), set: settings.clone(), jobs: 0 };
        Ok(announce_created(context, Object::Queue(self.queues.push(name, queue))))
    }

    fn set_queue(
        &mut self,
        context: &mut Context,
        id: QueueId,
        change: &QueueChange,
    ) -> Result<Reply, Rejection> {
        self.check_queue_settings(change)?;
        let queue = self.queues.get_mut(id).ok_or(Rejection::NotFound(Object::Queue(id)))?;
        let capacity_order = change.capacity_order.or(queue.set.capacity_order);
        let policy = change.policy.or(queue.set.policy);
        queue.set = QueueChange { capacity_order, policy, ..change.clone() };
        context.changed(Object::Queue(id));
        self.reclaim_queue(context, id);
        Ok(Reply::Done)
    }

    fn remove_queue(&mut self, context: &mut Context, id: QueueId) -> Result<Reply, Rejection> {
        let object = Object::Queue(id);
        let queue = self.queues.get(id).ok_or(Rejection::NotFound(object))?;
        let name = queue.name.clone();
        let job_count = queue.jobs;
        check_not_default(object, &name)?;
        if job_count > 0 {
            let problem = detail::queue_not_empty(job_count);
            return Err(Rejection::InUse(object, problem));
        }
        self.queues.remove(id, &name);
        self.holdings.set_limit(LimitScope::Queue(id), None);
        self.holdings.set_limit(LimitScope::EachOwner(id), None);
        context.changed(object);
        Ok(Reply::Done)
    }

    /// Validates a queue's settings.
    fn check_queue_settings(&self, settings: &QueueChange) -> Result<(), Rejection> {
        between("priority", settings.priority, -PRIORITY_ABS_MAX, PRIORITY_ABS_MAX)?;
        super::sharing::check_policy(settings.policy())?;
        let job_priority_max = settings.job_priority_max;
        between("job_priority_max", job_priority_max, -PRIORITY_ABS_MAX, PRIORITY_ABS_MAX)?;
        let time_limit_max_ms = settings.time_limit_max_ms.unwrap_or(DURATION_MS_MAX);
        duration_between("time_limit_max_ms", time_limit_max_ms, 1, DURATION_MS_MAX)?;
        let time_limit_default_ms = settings.time_limit_default_ms.unwrap_or(1);
        duration_between("time_limit_default_ms", time_limit_default_ms, 1, time_limit_max_ms)?;
        between("pools", settings.pools.len(), 0, HOLDERS_MAX)?;
        let mut pools = settings.pools.clone();
        pools.sort_unstable();
        if pools.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Rejection::invalid("pools", detail::duplicate_pool()));
        }
        let missing_pool = pools.into_iter().find(|pool| self.pools.get(*pool).is_none());
        missing_pool.map_or(Ok(()), |pool| Err(Rejection::NotFound(Object::Pool(pool))))
    }

    fn set_limit(
        &mut self,
        context: &mut Context,
        scope: LimitScope,
        quota: Option<HolderLimit>,
    ) -> Result<Reply, Rejection> {
        let (exists, object) = match scope {
            LimitScope::Queue(id) | LimitScope::EachOwner(id) => {
                (self.queues.get(id).is_some(), Object::Queue(id))
            }
            LimitScope::Workspace(id) => (self.workspaces.get(id).is_some(), Object::Workspace(id)),
            LimitScope::Owner(id) => (self.principals.get(id).is_some(), Object::User(id)),
        };
        if !exists {
            return Err(Rejection::NotFound(object));
        }
        self.holdings.set_limit(scope, quota);
        context.changed(object);
        self.reclaim_limited(context, scope);
        Ok(Reply::Done)
    }

    fn set_setting(
        &mut self,
        context: &mut Context,
        name: &str,
        value: Option<&str>,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        let name = Box::from(name);
        match value {
            Some(value) => {
                at_most_bytes("value", value.as_bytes(), DEFINITION_BYTES_MAX)?;
                if !self.settings.contains(&name) {
                    check_capacity(
                        detail::too_many_settings,
                        self.settings.len(),
                        DEFINITIONS_MAX,
                    )?;
                }
                self.settings.insert(name, value.into());
            }
            None => {
                self.settings.remove(&name).ok_or(Rejection::NotFound(Object::Definition))?;
            }
        }
        context.changed(Object::Definition);
        Ok(Reply::Done)
    }

    fn add_mount(
        &mut self,
        context: &mut Context,
        workspace: WorkspaceId,
        name: &str,
        definition: &str,
    ) -> Result<Reply, Rejection> {
        self.check_workspace_exists(workspace)?;
        check_name(self.feature_level, "name", name)?;
        at_most_bytes("definition", definition.as_bytes(), DEFINITION_BYTES_MAX)?;
        let key = (workspace, Box::from(name));
        if let Some(existing) = self.mount_names.get(&key) {
            return Err(Rejection::AlreadyExists(Object::Mount(*existing)));
        }
        check_capacity(detail::too_many_volumes, self.mounts.len(), DEFINITIONS_MAX)?;
        let mount = Mount { workspace, name: name.into(), definition: definition.into() };
        let id = self.mounts.push(mount);
        self.mount_names.insert(key, id);
        self.workspaces[workspace].holds += 1;
        self.require_volume_support(context, id);
        Ok(announce_created(context, Object::Mount(id)))
    }

    fn set_mount(
        &mut self,
        context: &mut Context,
        id: MountId,
        definition: &str,
    ) -> Result<Reply, Rejection> {
        at_most_bytes("definition", definition.as_bytes(), DEFINITION_BYTES_MAX)?;
        let mount = self.mounts.get(id).ok_or(Rejection::NotFound(Object::Mount(id)))?;
        let pools = self.pools_with(mount);
        if !pools.is_empty() {
            self.check_volume_secret(mount.workspace, stored_volume(mount.workspace, definition))?;
        }
        self.mounts[id].definition = definition.into();
        context.changed(Object::Mount(id));
        self.require_volume_support(context, id);
        for pool in pools {
            self.settle_pool(context, pool);
        }
        Ok(Reply::Done)
    }

    fn remove_mount(&mut self, context: &mut Context, id: MountId) -> Result<Reply, Rejection> {
        let object = Object::Mount(id);
        let mount = self.mounts.get(id).ok_or(Rejection::NotFound(object))?;
        if let Some(pool) = self.pools_with(mount).first() {
            let pool_key = self.key_of(Object::Pool(*pool));
            return Err(Rejection::InUse(object, detail::volume_used_by_pool(pool_key)));
        }
        let mount = self.mounts.remove(id).ok_or(Rejection::NotFound(object))?;
        self.mount_names.remove(&(mount.workspace, mount.name));
        self.workspaces[mount.workspace].holds -= 1;
        context.changed(Object::Mount(id));
        Ok(Reply::Done)
    }
}

fn announce_created(context: &mut Context, object: Object) -> Reply {
    context.changed(object);
    Reply::Made(object)
}

fn check_not_default(object: Object, name: &str) -> Result<(), Rejection> {
    if name == DEFAULT {
        return Err(Rejection::InUse(object, detail::default_is_permanent()));
    }
    Ok(())
}

/// A pool's settings after a change. Fields that the change omits keep their values, so that a
/// client that does not know them cannot remove them.
fn merge_pool_settings(change: &PoolChange, old_settings: PoolChange) -> PoolChange {
    let required_paths = change
        .needs
        .clone()
        .or(old_settings.needs)
        .filter(|required_paths| !required_paths.is_empty());
    let mounts = change.mounts.clone().or(old_settings.mounts).filter(|mounts| !mounts.is_empty());
    let fence_ms = change.fence_ms.or(old_settings.fence_ms).filter(|duration_ms| *duration_ms > 0);
    let isolation = change.isolation.or(old_settings.isolation);
    let image = change.image.clone().or(old_settings.image).filter(|image| !image.is_empty());
    let preload =
        change.preload.clone().or(old_settings.preload).filter(|images| !images.is_empty());
    let networks =
        change.networks.clone().or(old_settings.networks).filter(|policy| !policy.is_empty());
    PoolChange {
        needs: required_paths,
        mounts,
        fence_ms,
        isolation,
        image,
        preload,
        networks,
        ..change.clone()
    }
}
