//! The cluster, its coordinators, its services and its settings.
//!
//! The released keys use `member` for a coordinator, `live` for unfinished, and `leaves` for being
//! removed. `lacks_required` is the data that a coordinator has yet to fetch, and that jobs need in
//! order to start. Plurals such as `nodes` are counts if their type is a number.

use super::convert_all;
use crate::text;
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use yard_proto::v1;

/// The status of a cluster.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Cluster {
    /// The cluster's id, in hexadecimal.
    pub cluster_id: String,
    /// Changes with each restore from a backup.
    pub incarnation: u32,
    /// The leader's id.
    pub leader: Option<u64>,
    /// The leader's Raft term.
    pub term: Option<u64>,
    /// The coordinators.
    pub members: Vec<Coordinator>,
    /// The last log entry that the responding coordinator has applied.
    pub applied_index: u64,
    /// The last committed log entry.
    pub committed_index: u64,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The responding coordinator's version.
    pub version: String,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of nodes that are up.
    pub nodes_up: u32,
    /// The number of jobs that are not archived.
    pub jobs: u64,
    /// The number of unfinished jobs.
    pub jobs_live: u64,
    /// The number of GPUs.
    pub gpus: u64,
    /// The number of free GPUs.
    pub gpus_free: u64,
    /// The problems that need an operator's attention.
    pub alarms: Vec<Alarm>,
    /// The scheduled backups; null if their state is unknown.
    pub backups: Option<super::BackupStatus>,
}

impl From<&v1::StatusResponse> for Cluster {
    fn from(status: &v1::StatusResponse) -> Self {
        let counts = status.counts.unwrap_or_default();
        Self {
            cluster_id: view::cluster::cluster_id_hex(status),
            incarnation: status.incarnation,
            leader: status.leader.as_ref().map(|leader| leader.member_id),
            term: status.leader.as_ref().map(|leader| leader.term),
            members: convert_all(&status.members),
            applied_index: status.applied_index,
            committed_index: status.committed_index,
            feature_level: status.feature_level,
            version: status.version.clone(),
            nodes: counts.nodes,
            nodes_up: counts.nodes_up,
            jobs: counts.jobs,
            jobs_live: counts.jobs_live,
            gpus: counts.gpus,
            gpus_free: counts.gpus_free,
            alarms: convert_all(&status.alarms),
            backups: status.backups.as_ref().map(Into::into),
        }
    }
}

/// A cluster as `yard cluster status` prints it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ClusterWithReplication {
    /// The status of the whole cluster.
    #[serde(flatten)]
    pub cluster: Cluster,
    /// The replication of stored data; null if it is unknown.
    pub replication: Option<Replication>,
}

/// A coordinator.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Coordinator {
    /// The coordinator's id.
    pub id: u64,
    /// Its role in Raft.
    pub role: String,
    /// Its address, as `HOST:PORT`.
    pub address: String,
    /// Whether it responded.
    pub reachable: bool,
    /// Whether it is being removed.
    pub leaves: bool,
    /// The last log entry that it has stored.
    pub matched_index: Option<u64>,
    /// The last log entry that it has applied.
    pub applied_index: Option<u64>,
    /// The number of entries by which it lags behind the leader.
    pub lag_entries: Option<u64>,
    /// The 99th percentile of its disk's flush time, in microseconds.
    pub flush_p99_us: Option<u64>,
    /// When its certificate expires.
    pub certificate_expires_wall_ms: Option<u64>,
    /// Its version.
    pub version: String,
    /// The highest feature level that it supports.
    pub feature_level_max: Option<u32>,
}

impl From<&v1::Member> for Coordinator {
    fn from(member: &v1::Member) -> Self {
        Self {
            id: member.id,
            role: text::member_role(member.role),
            address: member.address.clone(),
            // The API's `unreachable` is the reason, and is empty for a reachable coordinator.
            reachable: member.unreachable.is_empty(),
            leaves: member.leaves,
            matched_index: member.matched_index,
            applied_index: member.applied_index,
            lag_entries: member.lag_entries,
            flush_p99_us: member.flush_p99_us,
            certificate_expires_wall_ms: member.certificate_expires_wall_ms,
            version: member.version.clone(),
            feature_level_max: member.feature_level_max,
        }
    }
}

/// A problem that needs an operator's attention.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Alarm {
    /// The coordinator's id; 0 for the whole cluster.
    pub member: u64,
    /// The stable error code, such as `Y3005`.
    pub code: String,
    /// A description for people.
    pub message: String,
}

impl From<&v1::Alarm> for Alarm {
    fn from(alarm: &v1::Alarm) -> Self {
        Self { member: alarm.member_id, code: alarm.code.clone(), message: alarm.message.clone() }
    }
}

/// The replication of the data that coordinators store outside of the Raft log.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Replication {
    /// Whether all data is fully replicated.
    pub healthy: bool,
    /// The status of each kind of data, such as `code`.
    pub kinds: BTreeMap<String, StoredData>,
    /// The status of each coordinator.
    pub members: Vec<CoordinatorStorage>,
    /// The outputs of which no coordinator has a copy.
    pub uncopied: AffectedData,
}

impl Replication {
    /// Converts the replication status. `members` are the cluster's coordinators.
    pub fn new(status: &v1::ReplicationStatusResponse, members: &[v1::Member]) -> Self {
        let convert_storage = |storage: &v1::MemberStorage| {
            let member = members.iter().find(|member| member.id == storage.member_id);
            let data_blocking_vote =
                member.and_then(|member| view::replication::data_blocking_vote(member, storage));
            CoordinatorStorage {
                id: storage.member_id,
                listed: storage.unreachable.is_empty(),
                lacks_required: affected_data_or_empty(storage.lacks_required.as_ref()),
                vote_blocked: data_blocking_vote.is_some(),
                problems: storage.problems.clone(),
            }
        };
        // Each kind of data has three entries, which may be empty: its lost, its unavailable and
        // its under-replicated items.
        let mut data_by_state =
            status.kinds.iter().flat_map(view::replication::affected_data_by_state);
        Self {
            healthy: data_by_state.all(|(_, data)| data.is_none_or(|data| data.items == 0)),
            kinds: status.kinds.iter().map(|kind| (kind.name.clone(), kind.into())).collect(),
            members: status.members.iter().map(convert_storage).collect(),
            uncopied: affected_data_or_empty(status.uncopied.as_ref()),
        }
    }
}

/// The replication of one kind of stored data.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StoredData {
    /// The number of stored items.
    pub items: u64,
    /// The items that have no copy.
    pub lost: AffectedData,
    /// The items that no reachable coordinator has.
    pub unavailable: AffectedData,
    /// The items that have too few copies.
    pub under_replicated: AffectedData,
}

impl From<&v1::StoredKind> for StoredData {
    fn from(kind: &v1::StoredKind) -> Self {
        Self {
            items: kind.items,
            lost: affected_data_or_empty(kind.lost.as_ref()),
            unavailable: affected_data_or_empty(kind.unavailable.as_ref()),
            under_replicated: affected_data_or_empty(kind.under_replicated.as_ref()),
        }
    }
}

/// The stored data of one coordinator.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CoordinatorStorage {
    /// The coordinator's id.
    pub id: u64,
    /// Whether the coordinator reported the complete list of its copies.
    pub listed: bool,
    /// The keys and job code that it has yet to fetch. Jobs cannot start without this data.
    pub lacks_required: AffectedData,
    /// Whether it cannot vote until it has fetched the data in `lacks_required`.
    pub vote_blocked: bool,
    /// Its storage problems, for people.
    pub problems: Vec<String>,
}

/// Stored items, and the jobs and secrets that they belong to.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct AffectedData {
    /// The number of items.
    pub items: u64,
    /// The number of jobs.
    pub jobs: u64,
    /// The first few of those jobs.
    pub job_ids: Vec<u64>,
    /// The number of secrets.
    pub secrets: u64,
    /// The first few of those secrets.
    pub secret_names: Vec<String>,
}

impl From<&v1::AffectedData> for AffectedData {
    fn from(data: &v1::AffectedData) -> Self {
        Self {
            items: data.items,
            jobs: data.jobs,
            job_ids: data.job_ids.clone(),
            secrets: data.secrets,
            secret_names: data.secret_names.clone(),
        }
    }
}

/// Converts the message. If it is absent, all counts are 0.
fn affected_data_or_empty(data: Option<&v1::AffectedData>) -> AffectedData {
    AffectedData::from(&data.cloned().unwrap_or_default())
}

/// A provider or a portal.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Service {
    /// The service's name.
    pub name: String,
    /// `provider` or `portal`.
    pub service_kind: String,
    /// `Active` or `Down`.
    pub state: &'static str,
    /// When the state last changed; 0 if that is unknown.
    pub changed_wall_ms: u64,
    /// The active instance.
    pub active: Option<ServiceInstance>,
    /// The other connected instances.
    pub standby: Vec<ServiceInstance>,
    /// The number of a provider's machines.
    pub machines: u32,
    /// The pools that use it.
    pub pools: Vec<String>,
    /// Its VMs of which the cluster has no record.
    pub unknown_machines: Vec<String>,
}

impl From<&v1::Service> for Service {
    fn from(service: &v1::Service) -> Self {
        let (state, _tone) = view::service::state_and_tone(service);
        Self {
            name: service.name.clone(),
            service_kind: view::service::kind_name(service),
            state,
            changed_wall_ms: service.changed_wall_ms,
            active: service.active.as_ref().map(ServiceInstance::from),
            standby: convert_all(&service.standby),
            machines: service.machines,
            pools: service.pools.clone(),
            unknown_machines: service.unknown_machines.clone(),
        }
    }
}

/// A running instance of a service.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ServiceInstance {
    /// The host that it runs on.
    pub host: String,
    /// Its version.
    pub version: String,
    /// A provider's driver, such as `azure`.
    pub driver: String,
    /// A provider's cloud account.
    pub account: String,
}

impl From<&v1::ServiceInstance> for ServiceInstance {
    fn from(instance: &v1::ServiceInstance) -> Self {
        Self {
            host: instance.host.clone(),
            version: instance.version.clone(),
            driver: instance.driver.clone(),
            account: instance.account.clone(),
        }
    }
}

/// A setting of the cluster.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Setting {
    /// The setting's name.
    pub name: String,
    /// Its value.
    pub value: String,
}

impl From<&v1::Setting> for Setting {
    fn from(setting: &v1::Setting) -> Self {
        Self { name: setting.name.clone(), value: setting.value.clone() }
    }
}

/// A host of `yard deploy`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DeployedHost {
    /// The host's name in the cluster file.
    pub name: String,
    /// The host name or IP address at which the other hosts reach it.
    pub address: String,
    /// Its daemons: `coordinator`, `agent`, `portal` or `provider`.
    pub roles: Vec<String>,
    /// The name of its node, if it runs an agent.
    pub node: Option<String>,
    /// The number of GPUs, if its node is up.
    pub gpus: Option<u32>,
}
