//! Whom to ask for files: the node of an attempt, or one that can mount a volume.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::position;
use crate::api::shared::attempt_location::share_on;
use crate::api::shared::log_replicas::is_removed;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::secrets;
use crate::sessions::{Answer, Answers, ask_on};
use futures_util::stream;
use std::collections::BTreeSet;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, NodeId, WorkspaceId};
use yard_common::limits::FILE_PATH_BYTES_MAX;
use yard_common::state::NodeState;
use yard_core::command::{Role, capability};
use yard_core::launch::{MountSpec, on_node, server_of, volume};
use yard_core::state::{SecretName, State};
use yard_proto::internal::{AssignmentRef, MemberData, VolumeVisit, member_data};
use yard_proto::v1;

/// Nodes that are asked for a volume one after the other.
const TRIES: usize = 3;

/// Where files are.
pub(crate) struct FileTarget {
    /// Those that can be asked, the best first.
    nodes: Vec<NodeId>,
    pub(crate) of: FileLocation,
    /// For an attempt, the name of its node.
    pub(crate) node_name: String,
}

pub(crate) enum FileLocation {
    /// An attempt, on its one node.
    Attempt(JobId, AssignmentRef),
    Volume(VolumeVisit),
}

impl FileTarget {
    /// The attempt and its node.
    pub(crate) fn attempt(&self) -> Option<(NodeId, &AssignmentRef)> {
        match &self.of {
            FileLocation::Attempt(_, assignment) => Some((*self.nodes.first()?, assignment)),
            FileLocation::Volume(_) => None,
        }
    }

    /// Refuses what an agent of the version before would take for another question.
    pub(crate) fn check_agent(&self, state: &State) -> Result<(), Refusal> {
        let node = self.nodes.first().and_then(|node| state.nodes.get(*node));
        let Some(node) = node.filter(|node| !node.facts.can(capability::FILES)) else {
            return Ok(());
        };
        let message = format!(
            "the agent of {} does not report this capability: upgrade it (below feature \
             level 4, also run `yard cluster raise-level`)",
            node.name
        );
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::NotInThisVersion, message))
    }

    /// The job, if they are of one.
    pub(crate) fn job(&self) -> Option<JobId> {
        match self.of {
            FileLocation::Attempt(job, _) => Some(job),
            FileLocation::Volume(_) => None,
        }
    }

    /// The two fields by which a node knows it.
    pub(crate) fn fields(&self) -> (Option<AssignmentRef>, Option<VolumeVisit>) {
        match &self.of {
            FileLocation::Attempt(_, assignment) => (Some(*assignment), None),
            FileLocation::Volume(visit) => (None, Some(visit.clone())),
        }
    }
}

impl View {
    /// The role that the user needs for the files of a place, and the workspace to have it in.
    pub(super) fn role_for_files(
        &self,
        place: &v1::FilePlace,
    ) -> Result<(Role, WorkspaceId), Refusal> {
        if !place.volume.is_empty() {
            let name = if place.workspace.is_empty() { "default" } else { &place.workspace };
            return Ok((Role::User, self.workspace(name)?));
        }
        let (_, job) = self.job(place.job_id)?;
        Ok((if job.owner == self.user { Role::User } else { Role::Operator }, job.workspace))
    }
}

impl Api {
    /// Whom to ask for a place. Files are more than logs: those of a job are for who may change it,
    /// those of a volume for who may use it in jobs.
    pub(crate) async fn file_target(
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
            return self.volume_target(view, place).await;
        }
        self.refuse_archived(view, place.job_id).await?;
        let (id, job) = view.job(place.job_id)?;
        if !view.owns_or_is(job, Role::Operator) {
            let message = "only the owner of the job, or an operator of its workspace, may \
                           access its files";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let task = position(job, place.task, place.task_index)?;
        let location = self.location(view, id, job, task, AttemptNumber(place.attempt))?;
        let share = share_on(view, &location, &place.node)?;
        let of = FileLocation::Attempt(id, share.assignment);
        let node = share.node;
        Ok(FileTarget { nodes: vec![node], of, node_name: location.names.of(&view.state, node) })
    }

    async fn volume_target(
        &self,
        view: &View,
        place: &v1::FilePlace,
    ) -> Result<FileTarget, Refusal> {
        let state = &view.state;
        let (role, workspace) = view.role_for_files(place)?;
        if !view.has(role, workspace) {
            let message = "only a user of the volume's workspace may access its files";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let spec = volume(state, workspace, &place.volume);
        let spec = spec.ok_or_else(|| Refusal::no_such("volume", &place.volume))?;
        let credentials = match &spec.secret {
            None => None,
            Some(name) => {
                let key = SecretName { workspace, name: name.clone() };
                let secret = state.secrets.get(&key);
                let secret = secret.ok_or_else(|| Refusal::no_such("secret", name))?;
                let value = secrets::open(self, &key, secret).await?;
                Some(v1::SecretValue { data: value.to_vec().into() })
            }
        };
        let (nodes, spec) = hosts_of(state, workspace, place, spec)?;
        let user = state.principals.get(view.user);
        let unix_login = user.and_then(|user| user.unix.as_deref()).unwrap_or_default().into();
        let spec = minicbor::to_vec(&spec).expect("writing to memory does not fail").into();
        let visit = VolumeVisit { spec, credentials, unix_login };
        Ok(FileTarget { nodes, of: FileLocation::Volume(visit), node_name: String::new() })
    }

    /// Asks for files. A volume is on many nodes: of those that are not in touch, the next.
    pub(crate) async fn ask_target(
        &self,
        view: &View,
        target: &FileTarget,
        question: member_data::What,
    ) -> Result<Answer, Refusal> {
        if target.attempt().is_some_and(|(node, _)| is_removed(&view.state, node)) {
            let message =
                format!("node {} was removed, together with these files", target.node_name);
            return Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message));
        }
        let mut last = Refusal::unavailable("no node is available for this request");
        for node in target.nodes.iter().take(TRIES) {
            let nothing = Box::pin(stream::pending());
            match ask_on(self, *node, Some(view.user), question.clone(), nothing).await {
                Ok(answer) => return Ok(answer),
                Err(error) => last = error.into(),
            }
        }
        Err(last)
    }

    /// Asks the first one, and lets more follow.
    pub(crate) async fn ask_target_on(
        &self,
        who: &ApiCaller,
        target: &FileTarget,
        question: member_data::What,
        more: Answers<MemberData>,
    ) -> Result<Answer, Refusal> {
        let node = target.nodes.first().copied();
        let node =
            node.ok_or_else(|| Refusal::unavailable("no node is available for this request"))?;
        Ok(ask_on(self, node, who.user().ok(), question, more).await?)
    }
}

/// Nodes that can be asked for a volume, and what it is to them. The one that serves it has the
/// files itself, and needs no client.
fn hosts_of(
    state: &State,
    workspace: WorkspaceId,
    place: &v1::FilePlace,
    spec: MountSpec,
) -> Result<(Vec<NodeId>, MountSpec), Refusal> {
    let server = server_of(&spec).map(|(name, _)| name.to_string());
    let wanted = Some(place.node.as_str()).filter(|name| !name.is_empty());
    let wanted = wanted.or(server.as_deref());
    let mut nodes = nodes_for(state, workspace, &place.volume, &spec);
    if let Some(name) = wanted {
        let node = yard_convert::node_id(state, name)?;
        let has_it = server.as_deref() == Some(name) && can_show(state, node);
        nodes = Vec::from_iter((has_it || nodes.contains(&node)).then_some(node));
    }
    let Some(first) = nodes.first().copied() else {
        let message = match wanted {
            Some(name) if server.as_deref() == Some(name) => {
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
    Ok((nodes, on_node(state, spec, first)))
}

/// Whether a node is up and shows directories to people.
fn can_show(state: &State, id: NodeId) -> bool {
    let node = state.nodes.get(id);
    node.is_some_and(|node| node.state == NodeState::Up && node.facts.can(capability::FILES))
}

/// Nodes that can mount a volume: those with jobs that use it first, as it is mounted there, then
/// always the same ones, where it may still be.
fn nodes_for(state: &State, workspace: WorkspaceId, name: &str, spec: &MountSpec) -> Vec<NodeId> {
    let needed = capability::of_mount(&spec.kind);
    // In the canonical text of a job, a volume stands so.
    let text = format!("\"name\":\"{name}\"");
    let uses = state.allocations.iter().filter(|(_, allocation)| {
        let job = state.jobs.get(allocation.job).filter(|job| job.workspace == workspace);
        job.is_some_and(|job| {
            let mut needs = job.plan.shape.place.needs.iter().flatten();
            needs.any(|one| *one == needed) && job.spec.contains(&text)
        })
    });
    let uses = uses.flat_map(|(_, allocation)| allocation.shares.iter().map(|share| share.node));
    let mounted: BTreeSet<NodeId> = uses.collect();
    let rank = |id: &NodeId| {
        let mixed = crc32fast::hash(format!("{name}/{id}").as_bytes());
        (!mounted.contains(id), mixed)
    };
    let can = state.nodes.iter();
    let can = can.filter(|(_, node)| node.state == NodeState::Up && node.facts.can(&needed));
    let can = can.map(|(id, _)| id).filter(|id| can_show(state, *id));
    let mut nodes: Vec<NodeId> = can.collect();
    nodes.sort_by_key(rank);
    nodes
}
