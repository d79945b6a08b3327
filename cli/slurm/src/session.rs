//! A command's connection to the cluster.

use crate::description::queue_or_workspace;
use crate::failure::Failure;
use crate::program::Program;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use yard_proto::v1;
use yard_sdk::context::{Contexts, Environment};
use yard_sdk::pages::all_pages;
use yard_sdk::{Cluster, ConnectOptions};

/// How long a call is retried. Tools treat a failed status command as a failed job, so the retries
/// must outlast a leader change or the restart of a single coordinator.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The cluster's name if no context names it.
const DEFAULT_CLUSTER_NAME: &str = "yard";
/// The queue that a new cluster has.
const DEFAULT_QUEUE: &str = "default";

/// A connection to the cluster.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) program: Program,
    pub(crate) cluster: Cluster,
    /// The name of the context; `None` with a credential from the environment.
    pub(crate) context: Option<String>,
}

impl Session {
    /// Connects to the cluster that `yard` would use, or to the context that `--clusters` names.
    pub(crate) async fn open(program: Program, clusters: Option<&str>) -> Result<Session, Failure> {
        let environment = Environment::from_process();
        let contexts = environment.config_directory().and_then(|path| Contexts::load(&path));
        let contexts = contexts.unwrap_or_default();
        let has_credential = yard_client::has_credential();
        let current = environment.context.or(contexts.current).filter(|_| !has_credential);
        let current_name = current.as_deref().unwrap_or(DEFAULT_CLUSTER_NAME);
        let other_context = clusters.filter(|name| !["all", current_name].contains(name));
        if let Some(name) = other_context.filter(|name| !contexts.contexts.contains_key(*name)) {
            let hint = "--clusters takes the name of one context; see `yard config contexts`";
            return Err(
                Failure::error(format!("No cluster '{name}' known by database.")).hint(hint)
            );
        }
        let options = ConnectOptions {
            context: other_context.map(String::from),
            on_notice: Arc::new(move |notice| program.report(&notice.to_string())),
            ..ConnectOptions::default()
        };
        let mut cluster = Cluster::connect_with(options).await?;
        cluster.client = cluster.client.with_retry_timeout(RETRY_TIMEOUT);
        Ok(Session { program, cluster, context: other_context.map(String::from).or(current) })
    }

    pub(crate) fn cluster_name(&self) -> &str {
        self.context.as_deref().unwrap_or(DEFAULT_CLUSTER_NAME)
    }

    /// Reads the queues, the pools and the nodes.
    pub(crate) async fn inventory(&self) -> Result<Inventory, Failure> {
        let client = &self.cluster.client;
        let queues = self.list(|page| async move {
            let response = client.queues(v1::ListQueuesRequest { page: Some(page) }).await?;
            Ok((response.queues, response.page))
        });
        let pools = self.list(|page| async move {
            let response = client.pools(v1::ListPoolsRequest { page: Some(page) }).await?;
            Ok((response.pools, response.page))
        });
        let now = &Cell::new(v1::Stamp::default());
        let nodes = self.list(|page| async move {
            let request = v1::ListNodesRequest { page: Some(page), ..Default::default() };
            let response = client.nodes(request).await?;
            now.set(response.page.as_ref().and_then(|page| page.now).unwrap_or_default());
            Ok((response.nodes, response.page))
        });
        let (mut queues, pools, mut nodes) = tokio::try_join!(queues, pools, nodes)?;
        // Hide the queue `default` if it is closed. It cannot be removed, so a cluster that does
        // not use it closes it instead.
        queues.retain(|queue| queue.name != DEFAULT_QUEUE || accepts_jobs(queue));
        queues.sort_by_key(|queue| (queue.name != DEFAULT_QUEUE, queue.id));
        nodes.retain(|node| node.state() != v1::NodeState::Removed);
        // Shorter names come first, so that `n2` precedes `n10`.
        nodes.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
        Ok(Inventory { queues, pools, nodes, now: now.get() })
    }

    /// Reads all pages of a list.
    pub(crate) async fn list<T, F>(
        &self,
        fetch_page: impl FnMut(v1::Page) -> F,
    ) -> Result<Vec<T>, yard_sdk::Error>
    where
        F: Future<Output = Result<(Vec<T>, Option<v1::PageInfo>), yard_client::ClientError>>,
    {
        let notify = |notice: yard_sdk::Notice| self.program.report(&notice.to_string());
        Ok(all_pages(notify, fetch_page).await?.rows)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.cluster.cache_coordinators();
    }
}

/// The queues, pools and nodes of a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// The first one is the default partition: `default`, or else the oldest queue.
    pub(crate) queues: Vec<v1::Queue>,
    pub(crate) pools: Vec<v1::Pool>,
    pub(crate) nodes: Vec<v1::Node>,
    /// The cluster's time when the nodes were read.
    pub(crate) now: v1::Stamp,
}

impl Inventory {
    /// Renames queues to the spellings by which a command selects their partitions.
    pub(crate) fn with_partition_names(mut self, names: &[&str]) -> Inventory {
        for queue in &mut self.queues {
            if let Some(name) = names.iter().find(|name| queue_or_workspace(name) == queue.name) {
                queue.name = name.to_string();
            }
        }
        self
    }

    /// The nodes on which a queue's jobs may run.
    pub(crate) fn nodes_of<'a>(
        &'a self,
        queue: &'a v1::Queue,
    ) -> impl Iterator<Item = &'a v1::Node> {
        self.nodes.iter().filter(|node| may_use_pool(queue, &node.pool))
    }

    /// The pools in which a queue's jobs may run.
    pub(crate) fn pools_of<'a>(
        &'a self,
        queue: &'a v1::Queue,
    ) -> impl Iterator<Item = &'a v1::Pool> {
        self.pools.iter().filter(|pool| may_use_pool(queue, &pool.name))
    }
}

pub(crate) fn accepts_jobs(queue: &v1::Queue) -> bool {
    queue.settings.as_ref().is_some_and(|settings| settings.accepts)
}

fn may_use_pool(queue: &v1::Queue, pool: &str) -> bool {
    let pools = queue.settings.as_ref().map_or(&[][..], |settings| &settings.pools);
    pools.is_empty() || pools.iter().any(|name| name == pool)
}
