//! The cluster's configuration: workspaces, pools, queues, quotas, settings and volumes.
//!
//! An object that is in use cannot be removed, and those named `default` never can. What counts as
//! a use depends on the kind of object. For a pool or a workspace, it includes a *reservation*,
//! which keeps nodes of a pool for one workspace during a period. Removing an object also removes
//! its quotas, budgets and join tokens and, for a workspace, the roles that users have in it.
//!
//! Some changes *recall* tasks: they take back tasks that are placed on nodes but have not started.

use super::cluster::DEFAULT_NAME;
use super::image::check_pool_images;
use super::validation::{
    check_capacity, check_duration_range, check_max_bytes, check_name, check_range,
};
use super::{Context, QUOTED_CHARS_MAX};
use crate::command::{
    ConfigCommand, Object, PoolConfig, PoolMount, PoolSetupScript, QueueConfig, QuotaLimits,
    QuotaScope, Rejection, Reply, SetupId, TokenScope, capability, validate_required_mounts,
};
use crate::detail;
use crate::feature;
use crate::launch::{MountSpec, parse_stored_volume, paths_overlap};
use crate::lease::{LEASE_MS_MAX, LEASE_MS_MIN};
use crate::limits::{
    CONFIG_ENTRIES_MAX, CONFIG_ENTRY_BYTES_MAX, DURATION_MS_MAX, FENCE_MS_MAX, FENCE_MS_MIN,
    POOLS_QUEUES_WORKSPACES_MAX, PRIORITY_ABS_MAX, REASON_BYTES_MAX,
};
use crate::provision::BudgetScope;
use crate::state::{Pool, Queue, SecretName, State, VolumeRecord, Workspace};
use yard_common::egress::NETWORKS_MAX;
use yard_common::id::{PoolId, QueueId, VolumeId, WorkspaceId};

impl State {
    pub(super) fn apply_config_command(
        &mut self,
        context: &mut Context,
        command: &ConfigCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            ConfigCommand::AddWorkspace(name) => self.add_workspace(context, name),
            ConfigCommand::RemoveWorkspace(id) => self.remove_workspace(context, *id),
            ConfigCommand::AddPool(name, settings) => self.add_pool(context, name, settings),
            ConfigCommand::SetPool(id, settings) => self.set_pool_settings(context, *id, settings),
            ConfigCommand::RemovePool(id) => self.remove_pool(context, *id),
            ConfigCommand::AddQueue(name, settings) => self.add_queue(context, name, settings),
            ConfigCommand::SetQueue(id, settings) => {
                self.set_queue_settings(context, *id, settings)
            }
            ConfigCommand::RemoveQueue(id) => self.remove_queue(context, *id),
            ConfigCommand::SetQuota(scope, quota) => self.set_quota(context, *scope, *quota),
            ConfigCommand::SetClusterSetting(name, value) => {
                self.set_cluster_setting(context, name, value.as_deref())
            }
            ConfigCommand::AddVolume { workspace, name, definition } => {
                self.add_volume(context, *workspace, name, definition)
            }
            ConfigCommand::SetVolume(id, definition) => self.set_volume(context, *id, definition),
            ConfigCommand::RemoveVolume(id) => self.remove_volume(context, *id),
            ConfigCommand::SetPoolSetup(id, setup) => {
                self.set_pool_setup(context, *id, setup.as_ref())
            }
            ConfigCommand::AddData { workspace, name, tree } => {
                self.add_data(context, *workspace, name, tree)
            }
            ConfigCommand::RemoveData { workspace, name, number } => {
                self.remove_data(context, *workspace, name, *number)
            }
        }
    }

    pub(super) fn add_workspace(
        &mut self,
        context: &mut Context,
        name: &str,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        if let Some(existing_id) = self.workspaces.find(name) {
            return Err(Rejection::AlreadyExists(Object::Workspace(existing_id)));
        }
        check_capacity(
            detail::too_many_workspaces,
            self.workspaces.len(),
            POOLS_QUEUES_WORKSPACES_MAX,
        )?;
        let workspace = Workspace { name: name.into(), job_count: 0, non_job_object_count: 0 };
        Ok(emit_created(context, Object::Workspace(self.workspaces.push(name, workspace))))
    }

    fn remove_workspace(
        &mut self,
        context: &mut Context,
        id: WorkspaceId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Workspace(id);
        let workspace = self.workspaces.get(id).ok_or(Rejection::NotFound(object))?;
        let Workspace { name, job_count, non_job_object_count } = workspace.clone();
        check_not_default(object, &name)?;
        if job_count + non_job_object_count > 0 {
            let problem = detail::workspace_not_empty(job_count, non_job_object_count);
            return Err(Rejection::InUse(object, problem));
        }
        if let Some((key, _)) = self.data.in_workspace(id).next() {
            let problem = format!("it has the data {}; remove that with `yard data rm`", key.name);
            return Err(Rejection::InUse(object, problem.into()));
        }
        self.check_no_reservations(object)?;
        self.workspaces.remove(id, &name);
        self.remove_fair_share_records(id);
        self.remove_budgets(BudgetScope::Workspace(id));
        self.quota_table.remove_quotas(QuotaScope::Workspace(id));
        let users_with_role = self
            .principals
            .iter()
            .filter(|(_, user)| user.role_grants.iter().any(|grant| grant.workspace == Some(id)));
        let user_ids: Vec<_> = users_with_role.map(|(user_id, _)| user_id).collect();
        for user_id in user_ids {
            self.principals[user_id].role_grants.retain(|grant| grant.workspace != Some(id));
            context.emit_changed(Object::User(user_id));
        }
        context.emit_changed(object);
        Ok(Reply::Done)
    }

    pub(super) fn add_pool(
        &mut self,
        context: &mut Context,
        name: &str,
        settings: &PoolConfig,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        self.check_pool_settings(settings)?;
        if let Some(existing_id) = self.pools.find(name) {
            return Err(Rejection::AlreadyExists(Object::Pool(existing_id)));
        }
        check_capacity(detail::too_many_pools, self.pools.len(), POOLS_QUEUES_WORKSPACES_MAX)?;
        let settings = merge_pool_settings(settings, PoolConfig::default());
        let pool = Pool {
            name: name.into(),
            required_capabilities: self.capabilities_required_by(&settings),
            settings,
            node_count: 0,
            smallest_node: None,
            setup: None,
            setup_id: SetupId::default(),
            node_sizes: (self.feature_level >= feature::replay::NODE_FAULTS).then(Vec::new),
        };
        Ok(emit_created(context, Object::Pool(self.pools.push(name, pool))))
    }

    pub(super) fn set_pool_settings(
        &mut self,
        context: &mut Context,
        id: PoolId,
        change: &PoolConfig,
    ) -> Result<Reply, Rejection> {
        self.check_pool_settings(change)?;
        let pool = self.pools.get(id).ok_or(Rejection::NotFound(Object::Pool(id)))?;
        self.pools[id].settings = merge_pool_settings(change, pool.settings.clone());
        self.update_pool_requirements(context, id);
        Ok(Reply::Done)
    }

    /// Recomputes which capabilities a pool requires, and which of its nodes are healthy, after a
    /// change of its settings or volumes.
    fn update_pool_requirements(&mut self, context: &mut Context, id: PoolId) {
        self.pools[id].required_capabilities =
            self.capabilities_required_by(&self.pools[id].settings);
        let pool = self.pools[id].clone();
        // A node's health depends on its pool: the node is unhealthy until it has confirmed each
        // mount and capability that the pool requires.
        let pool_nodes = self.nodes.iter().filter(|(_, node)| node.pool == id);
        let health_changes: Vec<_> = pool_nodes
            .filter_map(|(node_id, node)| {
                let is_unhealthy = node.is_unhealthy_in(&pool);
                (is_unhealthy != node.is_unhealthy).then_some((node_id, is_unhealthy))
            })
            .collect();
        for (node_id, is_unhealthy) in health_changes {
            self.nodes[node_id].is_unhealthy = is_unhealthy;
            context.emit_changed(Object::Node(node_id));
            if is_unhealthy {
                self.recall_unstarted_tasks_on_node(context, node_id);
            }
        }
        context.emit_changed(Object::Pool(id));
    }

    /// The capabilities that a pool's nodes need for its volumes and network restrictions.
    fn capabilities_required_by(&self, settings: &PoolConfig) -> Option<Vec<Box<str>>> {
        if settings.volumes.is_none() && settings.networks.is_none() {
            return None;
        }
        let volumes = settings.volumes.iter().flatten().filter_map(|mount| self.volume_of(mount));
        let volume_capabilities = volumes.flat_map(|volume| {
            let is_remote_and_writable = volume.is_remote() && !volume.read_only;
            let mount_capability = capability::for_mount_kind(&volume.kind);
            let tuning_capability =
                volume.has_tuning_options().then(|| capability::BUCKET_OPTIONS.into());
            // Writes to a remote volume must be flushed before the job counts as finished.
            let save_capability = is_remote_and_writable.then(|| capability::SAVE.into());
            [
                volume.reachability_capability,
                save_capability,
                tuning_capability,
                Some(mount_capability),
            ]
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
        let id = self.volume_names.get(&(mount.workspace, mount.name.as_str().into()))?;
        parse_stored_volume(mount.workspace, &self.volumes.get(*id)?.definition)
    }

    /// Rejects a pool's volume whose secret does not exist: no job in the pool could start.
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
        let workspace_name = self.kind_and_name_of(Object::Workspace(workspace));
        Err(Rejection::invalid("mounts", detail::no_such_secret(workspace_name, &key.name)))
    }

    /// A pool that mounts a volume which uses this secret, if any.
    pub(super) fn pool_using_secret(&self, key: &SecretName) -> Option<PoolId> {
        let uses_secret = |mount: &PoolMount| {
            mount.workspace == key.workspace
                && self
                    .volume_of(mount)
                    .is_some_and(|volume| volume.secret.as_ref() == Some(&key.name))
        };
        let mut pools = self.pools.iter();
        pools
            .find(|(_, pool)| pool.settings.volumes.iter().flatten().any(uses_secret))
            .map(|(id, _)| id)
    }

    /// Validates a pool's settings.
    fn check_pool_settings(&self, settings: &PoolConfig) -> Result<(), Rejection> {
        check_max_bytes("description", settings.description.as_bytes(), REASON_BYTES_MAX)?;
        if let Some(Err(problem)) =
            settings.required_mounts.as_deref().map(validate_required_mounts)
        {
            // `needs` is the API's name for `required_mounts`, the paths that each node must have.
            return Err(Rejection::invalid("needs", problem));
        }
        let mounts = settings.volumes.as_deref().unwrap_or_default();
        let paths: Vec<String> = mounts.iter().map(|mount| mount.path.clone()).collect();
        // The mount points of volumes follow the same rules as the paths in `required_mounts`.
        validate_required_mounts(&paths)
            .map_err(|problem| Rejection::invalid("mounts", problem))?;
        let volume_key = |mount: &PoolMount| (mount.workspace, mount.name.as_str().into());
        if let Some(unknown_mount) =
            mounts.iter().find(|mount| !self.volume_names.contains(&volume_key(mount)))
        {
            let workspace_name = self.kind_and_name_of(Object::Workspace(unknown_mount.workspace));
            let quoted_name = detail::quote(&unknown_mount.name, QUOTED_CHARS_MAX);
            let problem = detail::no_such_volume(workspace_name, quoted_name);
            return Err(Rejection::invalid("mounts", problem));
        }
        for (index, mount) in mounts.iter().enumerate() {
            if let Some(earlier_mount) =
                mounts[..index].iter().find(|earlier| paths_overlap(&earlier.path, &mount.path))
            {
                let problem = detail::mounts_overlap(&mount.path, &earlier_mount.path);
                return Err(Rejection::invalid("mounts", problem));
            }
            self.check_volume_secret(mount.workspace, self.volume_of(mount))?;
        }
        if let Some(policy) = &settings.networks {
            check_range("networks", policy.allow.len().max(policy.deny.len()), 0, NETWORKS_MAX)?;
            let invalid_network_detail =
                |entry| detail::not_a_network(detail::quote(entry, QUOTED_CHARS_MAX));
            let always_allowed_hosts = [];
            policy
                .rules(always_allowed_hosts)
                .map_err(|entry| Rejection::invalid("networks", invalid_network_detail(entry)))?;
        }
        check_pool_images(settings)?;
        if let Some(fence_ms) = settings.fence_ms.filter(|duration_ms| *duration_ms > 0) {
            check_duration_range("fence_ms", fence_ms, FENCE_MS_MIN, FENCE_MS_MAX)?;
        }
        // 0 stands for the cluster's default.
        if settings.lease_ms == 0 {
            return Ok(());
        }
        check_duration_range("lease_ms", settings.lease_ms, LEASE_MS_MIN, LEASE_MS_MAX)
    }

    /// The pools that mount a volume for all of their jobs.
    fn pools_mounting(&self, volume: &VolumeRecord) -> Vec<PoolId> {
        let is_same_volume = |pool_mount: &PoolMount| {
            pool_mount.workspace == volume.workspace && *pool_mount.name == *volume.name
        };
        let mounts_volume =
            |pool: &Pool| pool.settings.volumes.iter().flatten().any(is_same_volume);
        self.pools.iter().filter(|(_, pool)| mounts_volume(pool)).map(|(id, _)| id).collect()
    }

    /// Sets the setup script that each node of a pool must run before it takes work. From this
    /// command on, nodes that have not run the script take no new work, even if they have not
    /// received it yet. An identical script is no change, and does not run again.
    pub(super) fn set_pool_setup(
        &mut self,
        context: &mut Context,
        id: PoolId,
        setup: Option<&PoolSetupScript>,
    ) -> Result<Reply, Rejection> {
        if let Some(Err((field, problem))) = setup.map(PoolSetupScript::check) {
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
                let is_setup_incomplete =
                    pool.is_setup_incomplete(&node.inventory, node.machine.is_some());
                (is_setup_incomplete != node.is_setup_incomplete)
                    .then_some((node_id, is_setup_incomplete))
            })
            .collect();
        for (node_id, is_setup_incomplete) in setup_changes {
            self.nodes[node_id].is_setup_incomplete = is_setup_incomplete;
            context.emit_changed(Object::Node(node_id));
            if is_setup_incomplete {
                self.recall_unstarted_tasks_on_node(context, node_id);
            }
        }
        context.emit_changed(Object::Pool(id));
        // Measure the pool's machine shapes again: the script may install a driver for GPUs that no
        // machine has reported so far.
        let should_discard_all = true;
        self.discard_measurements(context, id, should_discard_all);
        Ok(Reply::Done)
    }

    fn remove_pool(&mut self, context: &mut Context, id: PoolId) -> Result<Reply, Rejection> {
        let object = Object::Pool(id);
        let pool = self.pools.get(id).ok_or(Rejection::NotFound(object))?;
        let name = pool.name.clone();
        let node_count = pool.node_count;
        check_not_default(object, &name)?;
        self.check_no_machines(id)?;
        self.check_no_reservations(object)?;
        if node_count > 0 {
            return Err(Rejection::InUse(object, detail::pool_not_empty(node_count)));
        }
        if let Some(referrer) = self.object_referring_to_pool(id) {
            let referrer_name = self.kind_and_name_of(referrer);
            return Err(Rejection::InUse(object, detail::pool_referenced(referrer_name)));
        }
        self.pools.remove(id, &name);
        self.managed_pools.remove(&id);
        self.remove_budgets(BudgetScope::Pool(id));
        self.drop_tokens(context, |token| token.scope == TokenScope::JoinPool(id));
        context.emit_changed(object);
        Ok(Reply::Done)
    }

    /// A queue or an unfinished job that refers to a pool, if any.
    fn object_referring_to_pool(&self, id: PoolId) -> Option<Object> {
        let mut queues = self.queues.iter();
        if let Some((queue_id, _)) = queues.find(|(_, queue)| queue.settings.pools.contains(&id)) {
            return Some(Object::Queue(queue_id));
        }
        let mut unfinished_jobs = self.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
        let job = unfinished_jobs.find(|(_, job)| {
            let mut task_shapes =
                std::iter::once(&job.compiled.shape).chain(&job.compiled.other_shapes);
            task_shapes.any(|task_shape| task_shape.pool == Some(id))
        });
        job.map(|(id, _)| Object::Job(id))
    }

    pub(super) fn add_queue(
        &mut self,
        context: &mut Context,
        name: &str,
        settings: &QueueConfig,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        self.check_queue_settings(settings)?;
        if let Some(existing_id) = self.queues.find(name) {
            return Err(Rejection::AlreadyExists(Object::Queue(existing_id)));
        }
        check_capacity(detail::too_many_queues, self.queues.len(), POOLS_QUEUES_WORKSPACES_MAX)?;
        let rules = settings.rules.clone().or_else(|| self.default_queue_rules());
        let settings = QueueConfig { rules, ..settings.clone() };
        let queue = Queue { name: name.into(), settings, job_count: 0 };
        Ok(emit_created(context, Object::Queue(self.queues.push(name, queue))))
    }

    fn set_queue_settings(
        &mut self,
        context: &mut Context,
        id: QueueId,
        change: &QueueConfig,
    ) -> Result<Reply, Rejection> {
        self.check_queue_settings(change)?;
        let queue = self.queues.get_mut(id).ok_or(Rejection::NotFound(Object::Queue(id)))?;
        // These optional fields keep their values if the change omits them.
        let capacity_order = change.capacity_order.or(queue.settings.capacity_order);
        let policy = change.policy.or(queue.settings.policy);
        let rules = change.rules.clone().or(queue.settings.rules.take());
        queue.settings = QueueConfig { capacity_order, policy, rules, ..change.clone() };
        context.emit_changed(Object::Queue(id));
        self.recall_queue_tasks(context, id);
        self.enforce_queue_limits(context, id);
        Ok(Reply::Done)
    }

    fn remove_queue(&mut self, context: &mut Context, id: QueueId) -> Result<Reply, Rejection> {
        let object = Object::Queue(id);
        let queue = self.queues.get(id).ok_or(Rejection::NotFound(object))?;
        let name = queue.name.clone();
        let job_count = queue.job_count;
        check_not_default(object, &name)?;
        if job_count > 0 {
            let problem = detail::queue_not_empty(job_count);
            return Err(Rejection::InUse(object, problem));
        }
        self.queues.remove(id, &name);
        self.quota_table.remove_quotas(QuotaScope::Queue(id));
        self.quota_table.remove_quotas(QuotaScope::EachOwnerInQueue(id));
        context.emit_changed(object);
        Ok(Reply::Done)
    }

    /// Validates a queue's settings.
    fn check_queue_settings(&self, settings: &QueueConfig) -> Result<(), Rejection> {
        check_range("priority", settings.priority, -PRIORITY_ABS_MAX, PRIORITY_ABS_MAX)?;
        super::sharing::check_queue_policy(settings.policy())?;
        super::sharing::check_queue_rules(settings.rules())?;
        let job_priority_max = settings.job_priority_max;
        check_range("job_priority_max", job_priority_max, -PRIORITY_ABS_MAX, PRIORITY_ABS_MAX)?;
        let time_limit_max_ms = settings.time_limit_max_ms.unwrap_or(DURATION_MS_MAX);
        check_duration_range("time_limit_max_ms", time_limit_max_ms, 1, DURATION_MS_MAX)?;
        let time_limit_default_ms = settings.time_limit_default_ms.unwrap_or(1);
        check_duration_range("time_limit_default_ms", time_limit_default_ms, 1, time_limit_max_ms)?;
        check_range("pools", settings.pools.len(), 0, POOLS_QUEUES_WORKSPACES_MAX)?;
        let mut pools = settings.pools.clone();
        pools.sort_unstable();
        if pools.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Rejection::invalid("pools", detail::duplicate_pool()));
        }
        let missing_pool = pools.into_iter().find(|pool| self.pools.get(*pool).is_none());
        missing_pool.map_or(Ok(()), |pool| Err(Rejection::NotFound(Object::Pool(pool))))
    }

    fn set_quota(
        &mut self,
        context: &mut Context,
        scope: QuotaScope,
        quota: Option<QuotaLimits>,
    ) -> Result<Reply, Rejection> {
        let object = self.object_of_quota_scope(scope)?;
        self.quota_table.set_quota(scope, quota);
        context.emit_changed(object);
        self.recall_tasks_over_quota(context, scope);
        Ok(Reply::Done)
    }

    /// The queue, workspace or user that a quota belongs to. Fails if it does not exist.
    pub(super) fn object_of_quota_scope(&self, scope: QuotaScope) -> Result<Object, Rejection> {
        let (exists, object) = match scope {
            QuotaScope::Queue(id) | QuotaScope::EachOwnerInQueue(id) => {
                (self.queues.get(id).is_some(), Object::Queue(id))
            }
            QuotaScope::Workspace(id) => (self.workspaces.get(id).is_some(), Object::Workspace(id)),
            QuotaScope::Owner(id) => (self.principals.get(id).is_some(), Object::User(id)),
        };
        if exists { Ok(object) } else { Err(Rejection::NotFound(object)) }
    }

    /// Sets a cluster-wide setting, or removes it if `value` is `None`.
    fn set_cluster_setting(
        &mut self,
        context: &mut Context,
        name: &str,
        value: Option<&str>,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        let name = Box::from(name);
        match value {
            Some(value) => {
                check_max_bytes("value", value.as_bytes(), CONFIG_ENTRY_BYTES_MAX)?;
                if !self.settings.contains(&name) {
                    check_capacity(
                        detail::too_many_settings,
                        self.settings.len(),
                        CONFIG_ENTRIES_MAX,
                    )?;
                }
                self.settings.insert(name, value.into());
            }
            None => {
                self.settings.remove(&name).ok_or(Rejection::NotFound(Object::ConfigEntry))?;
            }
        }
        context.emit_changed(Object::ConfigEntry);
        Ok(Reply::Done)
    }

    fn add_volume(
        &mut self,
        context: &mut Context,
        workspace: WorkspaceId,
        name: &str,
        definition: &str,
    ) -> Result<Reply, Rejection> {
        self.check_workspace_exists(workspace)?;
        check_name(self.feature_level, "name", name)?;
        check_max_bytes("definition", definition.as_bytes(), CONFIG_ENTRY_BYTES_MAX)?;
        let key = (workspace, Box::from(name));
        if let Some(existing_id) = self.volume_names.get(&key) {
            return Err(Rejection::AlreadyExists(Object::Volume(*existing_id)));
        }
        check_capacity(detail::too_many_volumes, self.volumes.len(), CONFIG_ENTRIES_MAX)?;
        let volume = VolumeRecord { workspace, name: name.into(), definition: definition.into() };
        let id = self.volumes.push(volume);
        self.volume_names.insert(key, id);
        self.workspaces[workspace].non_job_object_count += 1;
        self.add_volume_requirements_to_jobs(context, id);
        Ok(emit_created(context, Object::Volume(id)))
    }

    fn set_volume(
        &mut self,
        context: &mut Context,
        id: VolumeId,
        definition: &str,
    ) -> Result<Reply, Rejection> {
        check_max_bytes("definition", definition.as_bytes(), CONFIG_ENTRY_BYTES_MAX)?;
        let volume = self.volumes.get(id).ok_or(Rejection::NotFound(Object::Volume(id)))?;
        let pools = self.pools_mounting(volume);
        if !pools.is_empty() {
            self.check_volume_secret(
                volume.workspace,
                parse_stored_volume(volume.workspace, definition),
            )?;
        }
        self.volumes[id].definition = definition.into();
        context.emit_changed(Object::Volume(id));
        self.add_volume_requirements_to_jobs(context, id);
        for pool in pools {
            self.update_pool_requirements(context, pool);
        }
        Ok(Reply::Done)
    }

    fn remove_volume(&mut self, context: &mut Context, id: VolumeId) -> Result<Reply, Rejection> {
        let object = Object::Volume(id);
        let volume = self.volumes.get(id).ok_or(Rejection::NotFound(object))?;
        if let Some(pool) = self.pools_mounting(volume).first() {
            let pool_name = self.kind_and_name_of(Object::Pool(*pool));
            return Err(Rejection::InUse(object, detail::volume_used_by_pool(pool_name)));
        }
        let volume = self.volumes.remove(id).ok_or(Rejection::NotFound(object))?;
        self.volume_names.remove(&(volume.workspace, volume.name));
        self.workspaces[volume.workspace].non_job_object_count -= 1;
        context.emit_changed(Object::Volume(id));
        Ok(Reply::Done)
    }
}

/// Notifies watchers of a new object, and returns the reply that names it.
fn emit_created(context: &mut Context, object: Object) -> Reply {
    context.emit_changed(object);
    Reply::Created(object)
}

/// Rejects the removal of the object named `default`.
fn check_not_default(object: Object, name: &str) -> Result<(), Rejection> {
    if name == DEFAULT_NAME {
        return Err(Rejection::InUse(object, detail::default_is_permanent()));
    }
    Ok(())
}

/// A pool's settings after a change. Optional fields that the change omits keep their values, so an
/// older client cannot remove fields that it does not know. To remove an optional field, a change
/// sets it to an empty value or to 0.
fn merge_pool_settings(change: &PoolConfig, old_settings: PoolConfig) -> PoolConfig {
    let required_mounts = change
        .required_mounts
        .clone()
        .or(old_settings.required_mounts)
        .filter(|required_mounts| !required_mounts.is_empty());
    let volumes =
        change.volumes.clone().or(old_settings.volumes).filter(|volumes| !volumes.is_empty());
    let fence_ms = change.fence_ms.or(old_settings.fence_ms).filter(|duration_ms| *duration_ms > 0);
    let isolation = change.isolation.or(old_settings.isolation);
    let image = change.image.clone().or(old_settings.image).filter(|image| !image.is_empty());
    let preload_images = change
        .preload_images
        .clone()
        .or(old_settings.preload_images)
        .filter(|images| !images.is_empty());
    let networks =
        change.networks.clone().or(old_settings.networks).filter(|policy| !policy.is_empty());
    PoolConfig {
        required_mounts,
        volumes,
        fence_ms,
        isolation,
        image,
        preload_images,
        networks,
        ..change.clone()
    }
}
