//! Authorizes a file request and chooses its node: the node of an attempt, or one that can mount a
//! volume. A *place* ([`v1::FilePlace`]) is the requested path, in an attempt or on a volume.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::task_position;
use crate::api::shared::attempt_location::assignment_on_node;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::volumes::usage::mounts_volume;
use crate::lost_nodes::is_removed;
use crate::secrets;
use crate::sessions::{AgentResponseStream, ResponseStream, call_agent_streaming};
use futures_util::stream;
use std::collections::BTreeSet;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, NodeId, WorkspaceId};
use yard_common::limits::FILE_PATH_BYTES_MAX;
use yard_common::state::NodeState;
use yard_core::command::{Role, capability};
use yard_core::launch::{
    MountSpec, resolve_mount_on_node, serving_node_and_directory, workspace_volume,
};
use yard_core::state::{Job, SecretName, State};
use yard_proto::internal::{
    AssignmentRef, CoordinatorDataMessage, TemporaryMountRequest, coordinator_data_message,
};
use yard_proto::v1;

/// The maximum number of nodes that are tried, in turn, for a volume.
const NODE_TRIES_MAX: usize = 3;

/// The files that a request refers to, and the nodes that can serve them.
pub(crate) struct FileTarget {
    /// The nodes that can serve the request, best first.
    nodes: Vec<NodeId>,
    pub(crate) location: FileLocation,
    /// For an attempt, the name of its node.
    pub(crate) node_name: String,
}

/// Whether the files belong to an attempt or to a volume.
pub(crate) enum FileLocation {
    /// The files of an attempt on one node.
    Attempt(JobId, AssignmentRef),
    /// A volume, with the details that the node needs to mount it temporarily.
    Volume(TemporaryMountRequest),
}

impl FileTarget {
    /// The node and the assignment, if the files belong to an attempt.
    pub(crate) fn node_and_assignment(&self) -> Option<(NodeId, &AssignmentRef)> {
        match &self.location {
            FileLocation::Attempt(_, assignment) => Some((*self.nodes.first()?, assignment)),
            FileLocation::Volume(_) => None,
        }
    }

    /// The job, if the files belong to an attempt.
    pub(crate) fn job(&self) -> Option<JobId> {
        match self.location {
            FileLocation::Attempt(job, _) => Some(job),
            FileLocation::Volume(_) => None,
        }
    }

    /// The `assignment` and `volume` fields of a request to the agent. Exactly one is set.
    pub(crate) fn request_fields(&self) -> (Option<AssignmentRef>, Option<TemporaryMountRequest>) {
        match &self.location {
            FileLocation::Attempt(_, assignment) => (Some(*assignment), None),
            FileLocation::Volume(mount) => (None, Some(mount.clone())),
        }
    }
}

impl View {
    /// Refuses a user who may not access a job's files.
    pub(crate) fn check_may_access_files(&self, job: &Job) -> Result<(), Refusal> {
        if self.is_owner_or_has_role(job, Role::Operator) {
            return Ok(());
        }
        let message =
            "only the owner of the job, or an operator of its workspace, may access its files";
        Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
    }

    /// The role that the user needs to access the files at `place`, and the workspace in which it
    /// is needed.
    pub(super) fn role_for_files(
        &self,
        place: &v1::FilePlace,
    ) -> Result<(Role, WorkspaceId), Refusal> {
        if !place.volume.is_empty() || !place.data.is_empty() {
            let name = if place.workspace.is_empty() { "default" } else { &place.workspace };
            return Ok((Role::User, self.workspace(name)?));
        }
        let (_, job) = self.job(place.job_id)?;
        let role = if job.owner == self.user { Role::User } else { Role::Operator };
        Ok((role, job.workspace))
    }
}

impl Api {
    /// Authorizes access to `place`, and finds its nodes. Files are more sensitive than logs:
    /// access to a job's files needs the right to change the job, and access to a volume's files
    /// needs the right to use the volume in jobs.
    pub(crate) async fn resolve_file_target(
        &self,
        view: &View,
        place: &v1::FilePlace,
    ) -> Result<FileTarget, Refusal> {
        if place.path.len() > FILE_PATH_BYTES_MAX {
            let problem = format!(
                "the path has {} bytes; the limit is {FILE_PATH_BYTES_MAX}",
                place.path.len()
            );
            return Err(Refusal::invalid("place.path", &problem));
        }
        if !place.volume.is_empty() {
            return self.resolve_volume_target(view, place).await;
        }
        self.check_not_archived(view, place.job_id).await?;
        let (id, job) = view.job(place.job_id)?;
        view.check_may_access_files(job)?;
        // `task_index` is used if `task` is absent. For the outputs of a batch scoring job, the
        // default task is the one that has the merged results.
        let is_output_of_default_task =
            place.root() == v1::FileRoot::Output && place.task_index == 0;
        let results_task = job.batch_results_task().filter(|_| is_output_of_default_task);
        let task = task_position(job, place.task.or(results_task), place.task_index)?;
        let attempt_location =
            self.locate_files(view, id, job, task, AttemptNumber(place.attempt)).await?;
        let assignment_location = assignment_on_node(view, &attempt_location, &place.node)?;
        let source_job = JobId(assignment_location.assignment.job_id);
        let file_location = FileLocation::Attempt(source_job, assignment_location.assignment);
        let node = assignment_location.node;
        Ok(FileTarget {
            nodes: vec![node],
            location: file_location,
            node_name: attempt_location.node_names.name_of(&view.state, node),
        })
    }

    async fn resolve_volume_target(
        &self,
        view: &View,
        place: &v1::FilePlace,
    ) -> Result<FileTarget, Refusal> {
        let state = &view.state;
        let (role, workspace) = view.role_for_files(place)?;
        if !view.has_role(role, workspace) {
            let message = "only a user of the volume's workspace may access its files";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let spec = workspace_volume(state, workspace, &place.volume);
        let spec = spec.ok_or_else(|| Refusal::not_found("volume", &place.volume))?;
        let credentials = match &spec.secret {
            None => None,
            Some(name) => {
                let key = SecretName { workspace, name: name.clone() };
                let secret = state.secrets.get(&key);
                let secret = secret.ok_or_else(|| Refusal::not_found("secret", name))?;
                let value = secrets::unseal(self, &key, secret).await?;
                Some(v1::SecretValue { data: value.to_vec().into() })
            }
        };
        let (nodes, spec) = choose_volume_nodes(state, workspace, place, spec)?;
        let user = state.principals.get(view.user);
        let unix_login =
            user.and_then(|user| user.unix_login.as_deref()).unwrap_or_default().into();
        let spec = minicbor::to_vec(&spec).expect("writing to memory does not fail").into();
        let mount = TemporaryMountRequest { spec, credentials, unix_login };
        Ok(FileTarget { nodes, location: FileLocation::Volume(mount), node_name: String::new() })
    }

    /// Sends a request to the first node of the target that is reachable, trying at most
    /// `NODE_TRIES_MAX`. Only a volume has more than one node.
    pub(crate) async fn send_file_request(
        &self,
        view: &View,
        target: &FileTarget,
        request: coordinator_data_message::Payload,
    ) -> Result<AgentResponseStream, Refusal> {
        if target.node_and_assignment().is_some_and(|(node, _)| is_removed(&view.state, node)) {
            let message =
                format!("node {} was removed, together with these files", target.node_name);
            return Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message));
        }
        let mut last_error = Refusal::unavailable("no node is available for this request");
        for node in target.nodes.iter().take(NODE_TRIES_MAX) {
            let no_further_messages = Box::pin(stream::pending());
            match call_agent_streaming(
                self,
                *node,
                Some(view.user),
                request.clone(),
                no_further_messages,
            )
            .await
            {
                Ok(agent_stream) => return Ok(agent_stream),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }

    /// Sends a request to the target's first node, followed by `further_messages`, such as the data
    /// of an upload.
    pub(crate) async fn send_streaming_file_request(
        &self,
        caller: &ApiCaller,
        target: &FileTarget,
        request: coordinator_data_message::Payload,
        further_messages: ResponseStream<CoordinatorDataMessage>,
    ) -> Result<AgentResponseStream, Refusal> {
        let node = target.nodes.first().copied();
        let node =
            node.ok_or_else(|| Refusal::unavailable("no node is available for this request"))?;
        Ok(call_agent_streaming(self, node, caller.user().ok(), request, further_messages).await?)
    }
}

/// The nodes that can serve a volume's files, and the mount spec for the first of them. A file
/// server is chosen for its own volume, since it has the files locally and needs no NFS client.
fn choose_volume_nodes(
    state: &State,
    workspace: WorkspaceId,
    place: &v1::FilePlace,
    spec: MountSpec,
) -> Result<(Vec<NodeId>, MountSpec), Refusal> {
    let file_server_name = serving_node_and_directory(&spec).map(|(name, _)| name.to_string());
    let required_node = Some(place.node.as_str()).filter(|name| !name.is_empty());
    let required_node = required_node.or(file_server_name.as_deref());
    let mut nodes = nodes_that_can_mount(state, workspace, &place.volume, &spec);
    if let Some(name) = required_node {
        let node = yard_convert::node_id(state, name)?;
        let is_usable_server =
            file_server_name.as_deref() == Some(name) && state.nodes[node].state == NodeState::Up;
        nodes = Vec::from_iter((is_usable_server || nodes.contains(&node)).then_some(node));
    }
    let Some(first_node) = nodes.first().copied() else {
        let message = match required_node {
            Some(name) if file_server_name.as_deref() == Some(name) => {
                format!("{name}, which serves the volume, is not up: yard node show {name}")
            }
            Some(name) => format!(
                "{name} is not up, or cannot mount {}: yard node show {name} shows what it \
                 lacks",
                spec.kind
            ),
            None => format!(
                "no node is up and can mount {}: yard node show shows what a node lacks",
                spec.kind
            ),
        };
        return Err(Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message));
    };
    Ok((nodes, resolve_mount_on_node(state, spec, first_node)))
}

/// The nodes that can mount a volume. Nodes whose jobs use the volume come first, since it is
/// already mounted there. The others follow in a stable hash order, so that repeated requests can
/// reuse a temporary mount.
fn nodes_that_can_mount(
    state: &State,
    workspace: WorkspaceId,
    volume_name: &str,
    spec: &MountSpec,
) -> Vec<NodeId> {
    let required_capability = capability::for_mount_kind(&spec.kind);
    let allocations_using_volume = state.allocations.iter().filter(|(_, allocation)| {
        let job = state.jobs.get(allocation.job).filter(|job| job.workspace == workspace);
        job.is_some_and(|job| {
            let mut capabilities =
                job.compiled.shape.selector.required_capabilities.iter().flatten();
            capabilities.any(|job_capability| *job_capability == required_capability)
                && mounts_volume(job, volume_name)
        })
    });
    let assignments = allocations_using_volume.flat_map(|(_, allocation)| &allocation.assignments);
    let mounted_nodes: BTreeSet<NodeId> = assignments.map(|assignment| assignment.node).collect();
    let sort_key = |id: &NodeId| {
        let hash = crc32fast::hash(format!("{volume_name}/{id}").as_bytes());
        (!mounted_nodes.contains(id), hash)
    };
    let candidates = state.nodes.iter();
    let candidates = candidates.filter(|(_, node)| {
        node.state == NodeState::Up && node.inventory.has_capability(&required_capability)
    });
    let mut nodes: Vec<NodeId> = candidates.map(|(id, _)| id).collect();
    nodes.sort_by_key(sort_key);
    nodes
}
