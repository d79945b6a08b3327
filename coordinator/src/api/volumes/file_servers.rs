//! File servers, which are volumes that a node of the cluster serves. This module prepares their
//! directories, lists their status, and refuses to remove them while jobs use them.

use super::usage::mounts_volume;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{node_display_name, unexpected_reply};
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use crate::limits::VOLUME_JOBS_LISTED_MAX;
use crate::sessions::query_node;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{JobId, NodeId, WorkspaceId};
use yard_common::spec::volume::Volume;
use yard_common::state::NodeState;
use yard_core::command::{MissingCapabilityReason, capability};
use yard_core::launch::{
    MountSpec, is_served_by_node, serving_node_and_directory, workspace_volume,
};
use yard_core::state::State;
use yard_proto::convert::page;
use yard_proto::internal::agent_data_message::Payload;
use yard_proto::internal::{ListExportsRequest, coordinator_data_message};
use yard_proto::v1;

/// How long a node may take to list the directories that it serves.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of nodes that are queried concurrently.
const CONCURRENT_QUERIES: usize = 32;

impl Api {
    /// Requests that a file server's node create the directory, and fails if the node cannot serve
    /// it. A directory that disappears later is not re-created, since that would hide the loss of
    /// its files.
    pub(crate) async fn prepare_file_server(
        &self,
        view: &View,
        volume: &Volume,
    ) -> Result<(), Refusal> {
        let Some((node_name, directory)) = volume.server() else { return Ok(()) };
        let node = yard_convert::node_id(&view.state, node_name)?;
        check_can_serve(&view.state, node)?;
        self.create_and_list_served_directories(node, directory).await.map(drop)
    }

    /// Refuses to remove a file server that nodes still report as mounted for jobs. Even jobs that
    /// do not name the file server can have it mounted, if it was among their pool's volumes when
    /// they started. This check needs the leader, since no other coordinator receives the nodes'
    /// reports.
    pub(crate) fn check_no_node_reports_mount(
        &self,
        view: &View,
        workspace: WorkspaceId,
        name: &str,
    ) -> Result<(), Refusal> {
        let file_server = workspace_volume(&view.state, workspace, name)
            .filter(|spec| serving_node_and_directory(spec).is_some());
        // The first mount option of a file server holds the name under which its node exports it.
        let first_option = file_server.and_then(|spec| spec.options.into_iter().next());
        let Some((_, export_name)) = first_option else { return Ok(()) };
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let source_suffix = format!(":/{export_name}");
        let mut client_nodes = Vec::new();
        self.sessions.for_each_node_facts(|node, details| {
            let is_in_use = |mount: &v1::MountFacts| {
                mount.source.ends_with(&source_suffix) && !mount.uses.is_empty()
            };
            client_nodes.extend(details.mounts.iter().any(is_in_use).then_some(node));
        });
        let Some(first_node) = client_nodes.first() else { return Ok(()) };
        let message = format!(
            "{name} is still mounted for jobs on {} and {} other nodes: wait until they have \
             finished",
            node_display_name(&view.state, *first_node),
            client_nodes.len() - 1
        );
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::InUse, message))
    }

    /// Returns the directories that a node serves. The node first creates `directory_to_create`,
    /// unless that is empty.
    async fn create_and_list_served_directories(
        &self,
        node: NodeId,
        directory_to_create: &str,
    ) -> Result<Vec<v1::ServedDirectory>, Refusal> {
        let request = coordinator_data_message::Payload::ListExports(ListExportsRequest {
            directory: directory_to_create.into(),
        });
        match query_node(self, node, request, QUERY_TIMEOUT).await? {
            Payload::Exports(list) => Ok(list.directories),
            // Do not pass on the agent's error code. It describes the directory, but could read as
            // if the caller lacked a permission.
            Payload::Error(error) => {
                Err(Refusal::without_error_code(Code::FailedPrecondition, error.message))
            }
            _ => Err(unexpected_reply()),
        }
    }

    pub(crate) async fn list_file_servers(
        &self,
        caller: &ApiCaller,
        request: v1::ListFileServersRequest,
    ) -> Result<v1::ListFileServersResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let state = &view.state;
        let workspace = match request.workspace.as_str() {
            "" => None,
            name => Some(view.workspace(name)?),
        };
        // A page key has the form `<workspace id>/<name>`.
        let key_parts = page::after_key(request.page.as_ref()).split_once('/');
        let after_key = key_parts.and_then(|(workspace_id, name)| {
            Some((WorkspaceId(workspace_id.parse().ok()?), Box::<str>::from(name)))
        });
        let matches_request = |server: &FileServer| {
            let is_in_scope = match workspace {
                Some(workspace) => server.workspace == workspace,
                None => view.can_see_workspace(server.workspace),
            };
            let matches_filter = |filter: &str, name: &str| filter.is_empty() || filter == name;
            let (node, _) = serving_node_and_directory(&server.mount_spec).unwrap_or_default();
            is_in_scope
                && matches_filter(&request.name, &server.name)
                && matches_filter(&request.node, node)
        };
        let rows = file_servers_after(state, after_key.as_ref()).filter(matches_request);
        let rows = rows.map(|server| (format!("{}/{}", server.workspace, server.name), server));
        let (rows, next_key) = collect_page(rows, request.page.as_ref());
        let nodes = rows.iter().filter_map(|row| {
            let (node_name, _) = serving_node_and_directory(&row.mount_spec)?;
            state.nodes.find(node_name)
        });
        let should_query_nodes = request.look;
        let nodes: BTreeSet<NodeId> = nodes.filter(|_| should_query_nodes).collect();
        let status_queries = stream::iter(nodes).map(|node| async move {
            let status = match check_can_serve(state, node) {
                Ok(()) => {
                    let directory_to_create = "";
                    self.create_and_list_served_directories(node, directory_to_create).await
                }
                Err(refusal) => Err(refusal),
            };
            (node, status.map_err(|refusal| refusal.message().to_string()))
        });
        let statuses: ServerStatuses =
            status_queries.buffer_unordered(CONCURRENT_QUERIES).collect().await;
        let jobs_per_server = jobs_per_file_server(state, &rows);
        let servers = rows
            .iter()
            .zip(jobs_per_server)
            .map(|(row, jobs)| row.to_message(&view, &jobs, &statuses));
        let servers = servers.collect();
        Ok(v1::ListFileServersResponse { servers, page: Some(view.page_info(next_key)) })
    }
}

/// For each queried node, the directories that it serves, or the reason why the query failed.
type ServerStatuses = BTreeMap<NodeId, Result<Vec<v1::ServedDirectory>, String>>;

/// A volume that a node of the cluster serves.
struct FileServer {
    workspace: WorkspaceId,
    name: Box<str>,
    mount_spec: MountSpec,
}

/// All file servers, ordered by workspace and name, starting after `after_key`.
fn file_servers_after<'a>(
    state: &'a State,
    after_key: Option<&'a (WorkspaceId, Box<str>)>,
) -> impl Iterator<Item = FileServer> + 'a {
    let names = state.volume_names.iter();
    let names = names.filter(move |(key, _)| after_key.is_none_or(|after_key| *key > after_key));
    names.filter_map(|((workspace, name), id)| {
        let is_file_server =
            state.volumes.get(*id).is_some_and(|volume| is_served_by_node(&volume.definition));
        let mount_spec =
            is_file_server.then(|| workspace_volume(state, *workspace, name)).flatten()?;
        Some(FileServer { workspace: *workspace, name: name.clone(), mount_spec })
    })
}

impl FileServer {
    fn to_message(&self, view: &View, jobs: &[JobId], statuses: &ServerStatuses) -> v1::FileServer {
        let state = &view.state;
        let (node_name, directory) =
            serving_node_and_directory(&self.mount_spec).unwrap_or_default();
        // The first mount option of a file server holds the name under which its node exports it.
        let export_name =
            self.mount_spec.options.first().map_or("", |(_, export_name)| export_name);
        let node_id = state.nodes.find(node_name);
        let status = match node_id {
            Some(node_id) => statuses.get(&node_id).map(|response| match response {
                Ok(directories) => {
                    let reported_directory =
                        directories.iter().find(|served| served.name == export_name);
                    // If the node does not list the export, it has yet to receive its
                    // configuration.
                    let starting_status = || v1::ServedDirectory {
                        problem: "the file server is starting".into(),
                        starts: true,
                        ..v1::ServedDirectory::default()
                    };
                    reported_directory.cloned().unwrap_or_else(starting_status)
                }
                Err(reason) => v1::ServedDirectory {
                    problem: reason.clone(),
                    ..v1::ServedDirectory::default()
                },
            }),
            None => {
                let problem = format!("node {node_name} no longer exists");
                Some(v1::ServedDirectory { problem, ..v1::ServedDirectory::default() })
            }
        };
        let v1::ServedDirectory {
            problem, starts: is_starting, bytes: size_bytes, free_bytes, ..
        } = status.unwrap_or_default();
        let pools = state.pools.iter().filter(|(_, pool)| {
            let mut mounts = pool.settings.volumes.iter().flatten();
            mounts.any(|mount| mount.workspace == self.workspace && *mount.name == *self.name)
        });
        let visible_jobs = jobs.iter().filter(|job| view.can_see_job(**job));
        let workspace = state.workspaces.get(self.workspace);
        v1::FileServer {
            workspace: workspace.map_or(String::new(), |workspace| workspace.name.to_string()),
            name: self.name.to_string(),
            node: node_name.into(),
            directory: directory.into(),
            read_only: self.mount_spec.read_only,
            problem,
            starts: is_starting,
            bytes: size_bytes,
            free_bytes,
            job_ids: visible_jobs.take(VOLUME_JOBS_LISTED_MAX).map(|job| job.0).collect(),
            jobs: u32::try_from(jobs.len()).unwrap_or(u32::MAX),
            pools: pools.map(|(_, pool)| pool.name.to_string()).collect(),
        }
    }
}

/// Refuses a node that cannot serve files now.
fn check_can_serve(state: &State, id: NodeId) -> Result<(), Refusal> {
    let Some(node) = state.nodes.get(id) else { return Err(Refusal::not_found("node", id)) };
    let refuse = |reason: String| {
        let message = format!("{} {reason}", node.name);
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message))
    };
    if node.state != NodeState::Up {
        return refuse(format!("is {}: its volumes would be unreachable", node.state));
    }
    match node.inventory.missing_capability_reason(capability::SERVE) {
        None => Ok(()),
        Some(MissingCapabilityReason::MissingPrerequisite(reason)) => {
            refuse(format!("cannot serve files: {reason}"))
        }
        Some(MissingCapabilityReason::UnknownToAgent(_)) => {
            refuse("has not reported whether it can serve files: start its agent".into())
        }
    }
}

/// For each file server, the unfinished jobs that mount it.
fn jobs_per_file_server(state: &State, servers: &[FileServer]) -> Vec<Vec<JobId>> {
    let mut jobs_per_server = vec![Vec::new(); servers.len()];
    if servers.is_empty() {
        return jobs_per_server;
    }
    for (id, job) in state.jobs.iter().filter(|(_, job)| !job.state.is_terminal()) {
        let Some(required_capabilities) = &job.compiled.shape.selector.required_capabilities else {
            continue;
        };
        for (server, jobs) in servers.iter().zip(&mut jobs_per_server) {
            // A job requires the capability to reach each file server that it mounts. Two volumes
            // may serve the same directory, and then have the same capability. So also check the
            // volume's name.
            let is_mounted_by_job = server.workspace == job.workspace
                && server
                    .mount_spec
                    .reachability_capability
                    .as_ref()
                    .is_some_and(|capability| required_capabilities.contains(capability))
                && mounts_volume(job, &server.name);
            if is_mounted_by_job {
                jobs.push(id);
            }
        }
    }
    jobs_per_server
}

/// Refuses to remove or move a file server that unfinished jobs use, since they would wait for it
/// forever.
pub(crate) fn check_no_job_needs_file_server(
    view: &View,
    workspace: WorkspaceId,
    name: &str,
) -> Result<(), Refusal> {
    let file_server = workspace_volume(&view.state, workspace, name)
        .filter(|spec| serving_node_and_directory(spec).is_some());
    let Some(mount_spec) = file_server else { return Ok(()) };
    let server = FileServer { workspace, name: name.into(), mount_spec };
    let jobs = jobs_per_file_server(&view.state, &[server]).pop().unwrap_or_default();
    if jobs.is_empty() {
        return Ok(());
    }
    let visible_jobs =
        jobs.iter().filter(|job| view.can_see_job(**job)).take(VOLUME_JOBS_LISTED_MAX);
    let named_jobs: Vec<String> = visible_jobs.map(|job| format!("job {job}")).collect();
    let other_count = jobs.len() - named_jobs.len();
    let other_jobs = (other_count > 0).then(|| format!("{other_count} other jobs"));
    let job_list = named_jobs.into_iter().chain(other_jobs).collect::<Vec<String>>().join(", ");
    let message = format!(
        "{name} is still in use by {job_list}: wait until they have finished, or cancel them"
    );
    Err(Refusal::new(Code::FailedPrecondition, ErrorCode::InUse, message))
}

/// Refuses to remove a node that serves volumes. A node that is not `Up` may be removed.
pub(crate) fn check_serves_no_volumes(state: &State, id: NodeId) -> Result<(), Refusal> {
    let is_up = state.nodes.get(id).is_some_and(|node| node.state == NodeState::Up);
    let node_name = node_display_name(state, id);
    let is_on_node = |server: &FileServer| {
        serving_node_and_directory(&server.mount_spec).is_some_and(|(node, _)| node == node_name)
    };
    let first_server = file_servers_after(state, None).find(is_on_node).filter(|_| is_up);
    let Some(FileServer { workspace, name: volume_name, .. }) = first_server else {
        return Ok(());
    };
    let workspace = state.workspaces.get(workspace).map_or("", |workspace| &workspace.name);
    let message = format!(
        "{node_name} serves the volume {volume_name} to jobs of workspace {workspace}; first: yard \
         fileserver rm {volume_name} --workspace {workspace}. Its files stay"
    );
    Err(Refusal::new(Code::FailedPrecondition, ErrorCode::InUse, message))
}
