//! The parts of the stable JSON output that a deployment reads. Every released version prints them.

use serde::Deserialize;

/// A coordinator that lags by this many log entries is unhealthy. A smaller lag is normal on a busy
/// cluster.
const LAG_ENTRIES_MAX: u64 = 100;

/// The status, nodes, users, pools and services of a running cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterView {
    pub(crate) status: Status,
    pub(crate) nodes: Vec<Node>,
    pub(crate) users: Vec<ClusterUser>,
    pub(crate) pools: Vec<ClusterPool>,
    pub(crate) services: Vec<Service>,
}

impl ClusterView {
    pub(crate) fn node(&self, id: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(crate) fn pool(&self, name: &str) -> Option<&ClusterPool> {
        self.pools.iter().find(|pool| pool.name == name)
    }

    pub(crate) fn user(&self, name: &str) -> Option<&ClusterUser> {
        self.users.iter().find(|user| user.name == name)
    }

    /// Whether a provider has created the node's machine.
    pub(crate) fn is_managed(&self, node: &Node) -> bool {
        self.pool(&node.pool).is_some_and(|pool| pool.managed.is_some())
    }
}

#[derive(Deserialize)]
pub(super) struct List<T> {
    pub(super) items: Vec<T>,
}

/// `yard cluster status`.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Status {
    pub(crate) cluster_id: String,
    pub(crate) feature_level: u32,
    pub(crate) leader: Option<u64>,
    pub(crate) members: Vec<Coordinator>,
    #[serde(rename = "jobs_live")]
    pub(crate) unfinished_job_count: u64,
}

impl Status {
    pub(crate) fn coordinator(&self, id: u64) -> Option<&Coordinator> {
        self.members.iter().find(|coordinator| coordinator.id == id)
    }

    /// The `HOST:PORT` of each coordinator.
    pub(crate) fn addresses(&self) -> Vec<&str> {
        self.members.iter().map(|coordinator| coordinator.address.as_str()).collect()
    }

    /// Fails with a description unless there is a leader, and all coordinators are reachable and
    /// have caught up.
    pub(crate) fn check_healthy(&self) -> Result<(), String> {
        if self.leader.is_none() {
            return Err("the cluster has no leader".into());
        }
        for Coordinator { id, address, reachable, lag_entries, .. } in &self.members {
            if !reachable {
                return Err(format!("coordinator {id} at {address} is unreachable"));
            }
            if let Some(lag @ LAG_ENTRIES_MAX..) = lag_entries {
                return Err(format!("coordinator {id} at {address} is {lag} log entries behind"));
            }
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Coordinator {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) role: String,
    pub(crate) reachable: bool,
    pub(crate) lag_entries: Option<u64>,
    pub(crate) feature_level_max: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) pool: String,
    pub(crate) state: String,
    pub(crate) agent_version: String,
    /// Why the node accepts no jobs.
    pub(crate) conditions: Vec<String>,
    pub(crate) job_ids: Vec<u64>,
    pub(crate) gpus: Vec<serde::de::IgnoredAny>,
    /// The time since the node's last heartbeat.
    pub(crate) silent_ms: Option<u64>,
}

impl Node {
    pub(crate) fn is_up(&self) -> bool {
        self.state == "Up"
    }

    pub(crate) fn accepts_jobs(&self) -> bool {
        self.is_up() && self.conditions.is_empty()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ClusterUser {
    pub(crate) name: String,
    /// The Unix account; empty if there is none.
    pub(crate) unix: String,
    pub(crate) disabled: bool,
    pub(crate) grants: Vec<Grant>,
}

impl ClusterUser {
    pub(crate) fn is_admin(&self) -> bool {
        let is_admin_grant = |grant: &Grant| grant.role == "Admin" && grant.workspace.is_empty();
        !self.disabled && self.grants.iter().any(is_admin_grant)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Grant {
    pub(crate) role: String,
    /// Empty if the role applies to the whole cluster.
    pub(crate) workspace: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ClusterPool {
    pub(crate) name: String,
    pub(crate) managed: Option<serde::de::IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) service_kind: String,
    /// The active instance, if any.
    pub(crate) active: Option<serde::de::IgnoredAny>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Job {
    pub(super) state: String,
    /// How many attempts have started.
    pub(super) attempt: u32,
}
