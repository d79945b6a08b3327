//! Details of an assignment: what an agent needs to run it, beyond the desired set.

use crate::task::{Ranks, TaskIndices, gang};
use crate::wire::{Payload, PayloadError};
use bytes::Bytes;
use prost::Message;
use yard_common::ExitCause;
use yard_common::id::{JobId, NodeId, TaskRange, WorkspaceId};
use yard_common::image::Reference;
use yard_common::limits::{INTERNAL_MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX};
use yard_common::spec::JobSpec;
use yard_core::agent::{self, AssignmentId, Chain};
use yard_core::command::capability;
use yard_core::job::Shape;
use yard_core::launch::{self, Endpoint, LaunchSpec, MountSpec, Network, Route, Sources};
use yard_core::state::{Allocation, Job, SecretName, Share, State};
use yard_proto::internal::{Desired, Detail, DetailTask, GangNode, PackedGang, TaskParameter};

/// Details beside the largest set, with a MiB for what is around the two.
const DETAILS_BYTES_MAX: usize = INTERNAL_MESSAGE_BYTES_MAX - PAYLOAD_BYTES_MAX - (1 << 20);

/// The text of a job, read once for all of its assignments.
#[derive(Clone, Debug)]
pub struct JobText {
    /// None: it is of a later version, which only an agent of that one might run.
    spec: Option<JobSpec>,
    /// The text for agents that do not read launch specs.
    earlier: String,
}

impl JobText {
    /// Reads that of a job.
    #[must_use]
    pub fn read(job: &Job) -> JobText {
        let spec = JobSpec::from_json(&job.spec).ok();
        let spec = spec.map(|spec| spec.with_alternative(job.plan.chosen.unwrap_or(0)));
        let earlier =
            spec.as_ref().map_or_else(|| job.spec.to_string(), JobSpec::to_json_for_agents);
        JobText { spec, earlier }
    }
}

/// The part of a detail that is the same for all nodes of an attempt.
#[derive(Debug)]
pub struct GangLayout {
    node_ids: Vec<NodeId>,
    network: Network,
    gang: Vec<GangNode>,
    packed: Bytes,
    shared: Option<String>,
}

impl GangLayout {
    /// The layout of a running attempt.
    #[must_use]
    pub fn of(state: &State, allocation: &Allocation, text: &JobText) -> GangLayout {
        let shape: &Shape = state.shapes.get(allocation.shape);
        let shares = gang(Some(shape), &allocation.shares);
        let node_ids: Vec<NodeId> = allocation.shares.iter().map(|share| share.node).collect();
        let network = network(state, &node_ids, text.spec.as_ref());
        let nodes = shares.iter().zip(&network.routes);
        let nodes = nodes.map(|(ranks, route)| gang_node(state, shape, ranks, route)).collect();
        let gang = PackedGang { nodes };
        let shared = shared_directory(state, &allocation.shares).map(String::from);
        GangLayout {
            node_ids,
            network,
            packed: gang.encode_to_vec().into(),
            gang: gang.nodes,
            shared,
        }
    }

    /// Converts a detail for an agent that reads no packed gang.
    #[must_use]
    pub fn unpack(&self, detail: Detail) -> Detail {
        Detail { gang: self.gang.clone(), packed_gang: Bytes::new(), ..detail }
    }
}

/// The detail of one assignment of a node, whose job has this text; none if the state has no such
/// assignment, or nothing of it can start any more (it is left behind by an ended attempt).
#[must_use]
pub fn detail(
    state: &State,
    node: NodeId,
    id: AssignmentId,
    text: &JobText,
    layout: &GangLayout,
) -> Option<Detail> {
    let allocation = state.allocations.get(id.allocation)?;
    let job = state.jobs.get(allocation.job)?;
    let shape: &Shape = state.shapes.find(allocation.shape)?;
    let at = allocation.share_of(node, id.group)?;
    let share = &allocation.shares[at];
    let owner = state.principals.get(job.owner);
    let named = |name: Option<&str>| name.unwrap_or_default().to_string();
    let GangLayout { node_ids, network, gang, packed, shared } = layout;
    let place = launch::Gang {
        network: Some(network),
        allocation: id.allocation,
        shared: shared.as_deref(),
        preflight: has_failed(job, &allocation.chain) && can_look(gang),
        ..launch::Gang::new(&[], at, share.amounts)
    };
    let on_node = |volume| launch::on_node(state, volume, node);
    let volume = |name: &str| launch::volume(state, job.workspace, name).map(on_node);
    let sources = Sources { code: job.plan.code.as_deref(), volume: &volume };
    let pool = state.nodes.get(node).map(|node| node.pool);
    let of_pool = pool.map(|pool| launch::pool_volumes(state, pool, job.workspace));
    let of_pool = of_pool.into_iter().flatten().map(|(of, volume)| (of, on_node(volume)));
    Some(Detail {
        allocation_id: id.allocation.0,
        group: id.group.into(),
        job_id: allocation.job.0,
        job_name: job.plan.name.to_string(),
        workspace: named(state.workspaces.get(job.workspace).map(|found| &*found.name)),
        experiment: named(
            job.experiment.and_then(|id| state.experiments.get(id)).map(|found| &*found.name),
        ),
        owner: named(owner.map(|owner| &*owner.name)),
        unix_login: named(owner.and_then(|owner| owner.unix.as_deref())),
        launch: launch(text, gang, place, &sources, job, of_pool.collect())
            .map(|launch| with_image(launch, state, id))
            .map(|launch| crate::checkpoint::with_state(launch, state, job, allocation))
            .and_then(|launch| launch.to_payload().ok())
            .unwrap_or_default(),
        spec: text.earlier.clone(),
        group_name: group_name(shape, share.group),
        node_rank: u32::try_from(at).ok()?,
        gang: Vec::new(),
        packed_gang: packed.clone(),
        gpu_uuids: crate::node::uuids(state, node, &share.gpus),
        gpu_parts_each: share.gpus.parts.into(),
        amounts: Some((&share.amounts).into()),
        task_count: job.tasks.range().len,
        tasks: tasks(job, text.spec.as_ref(), &allocation.chain),
        time_limit_ms: job.plan.time_limit_ms,
        egress: crate::egress::of_assignment(state, node, node_ids),
    })
}

/// Whether the attempt before failed in a way in which ranks fail that do not reach each other.
fn has_failed(job: &Job, chain: &Chain) -> bool {
    let first = chain.0.first().and_then(|link| job.tasks.within(link.tasks).next());
    let cause = first.and_then(|(_, status)| status.cause);
    // After a look that was refused comes an attempt without one: some jobs need no network.
    cause.is_some_and(|cause| matches!(cause, ExitCause::Exited(code) if code != 0))
}

/// Whether the nodes of a gang can look if they reach each other: their agents have to.
fn can_look(gang: &[GangNode]) -> bool {
    gang.len() > 1 && gang.iter().all(|node| node.peer_port > 0)
}

/// The launch spec of a node of the gang. Without one the agent compiles the text for itself, and
/// says why it cannot.
fn launch(
    text: &JobText,
    gang: &[GangNode],
    place: launch::Gang<'_>,
    sources: &Sources<'_>,
    job: &Job,
    of_pool: Vec<(WorkspaceId, MountSpec)>,
) -> Option<LaunchSpec> {
    let nodes = gang.iter().map(|node| launch::GangNode {
        group: u8::try_from(node.group).unwrap_or(u8::MAX),
        address: &node.address,
        ranks: node.ranks,
    });
    let nodes: Vec<launch::GangNode<'_>> = nodes.collect();
    let gang = launch::Gang { nodes: &nodes, ..place };
    let launch = text.spec.as_ref().and_then(|spec| launch::compile(spec, &gang, sources).ok());
    launch.map(|launch| LaunchSpec {
        locality: job.plan.locality.clone(),
        ..launch::with_pool(launch, of_pool)
    })
}

/// With what the state knows of its image.
fn with_image(mut launch: LaunchSpec, state: &State, id: AssignmentId) -> LaunchSpec {
    let Some(image) = &mut launch.image else { return launch };
    image.digest = state.image_of(id.allocation);
    image.earlier = state.earlier_image_of(id.allocation);
    if let (None, Ok(Reference::Registry(remote))) = (&image.login, image.reference.parse()) {
        let has_one = state.secrets.contains(&SecretName::of_registry(&remote.host));
        image.login = has_one.then_some(launch::ImageLogin::Cluster);
    }
    launch
}

/// The network of a job on these nodes, such as `10.0.0.0/24 (eth0)`; none if it has only one node,
/// or if their interfaces are not known.
#[must_use]
pub fn describe_network(state: &State, job: JobId, nodes: &[NodeId]) -> Option<String> {
    let job = state.jobs.get(job).filter(|_| nodes.len() > 1)?;
    let spec = JobSpec::from_json(&job.spec).ok();
    Some(network(state, nodes, spec.as_ref()).to_string()).filter(|text| !text.is_empty())
}

/// What the ranks of a gang speak over.
fn network(state: &State, nodes: &[NodeId], spec: Option<&JobSpec>) -> Network {
    let endpoint = |node: &NodeId| {
        let facts = state.nodes.get(*node).map(|node| &node.facts);
        let capabilities = facts.and_then(|facts| facts.capabilities.as_deref());
        Endpoint {
            address: facts.map_or("", |facts| facts.address.as_str()),
            capabilities: capabilities.unwrap_or_default(),
        }
    };
    let nodes: Vec<Endpoint<'_>> = nodes.iter().map(endpoint).collect();
    let named = spec.and_then(|spec| spec.launch_options.interface.as_ref());
    Network::choose(&nodes, named.map(|name| name.as_str()))
}

/// The directory that all nodes of a gang see, if they name the same one.
fn shared_directory<'a>(state: &'a State, shares: &[Share]) -> Option<&'a str> {
    let of = |share: &Share| {
        let facts = &state.nodes.get(share.node)?.facts;
        facts.capability(capability::SHARED).map(|shared| &*shared.found)
    };
    let first = of(shares.first()?)?;
    shares.iter().all(|share| of(share) == Some(first)).then_some(first)
}

fn group_name(shape: &Shape, group: u8) -> String {
    shape.groups.get(usize::from(group)).map(|group| group.name.to_string()).unwrap_or_default()
}

fn gang_node(state: &State, shape: &Shape, ranks: &Ranks<'_>, route: &Route) -> GangNode {
    let share = ranks.share;
    let facts = state.nodes.get(share.node).map(|node| &node.facts);
    GangNode {
        group: share.group.into(),
        group_name: group_name(shape, share.group),
        node_id: share.node.0,
        name: crate::node_name(state, share.node),
        address: route.address.to_string(),
        peer_port: facts.and_then(|facts| facts.peer_port()).map_or(0, u32::from),
        agent_address: facts.map_or(String::new(), |facts| facts.address.clone()),
        ranks: ranks.count,
        first_rank: ranks.first,
        gpus: u32::try_from(share.gpus.devices.positions().count()).unwrap_or(u32::MAX),
    }
}

/// Every task of a chain, in order, neighbours as one where they differ in nothing but their
/// index.
fn tasks(job: &Job, spec: Option<&JobSpec>, chain: &Chain) -> Vec<DetailTask> {
    let indices = TaskIndices::of(&job.plan);
    let mut told = Vec::new();
    for link in &chain.0 {
        for (run, status) in job.tasks.within(link.tasks) {
            // Shown ranges follow each other within the run of positions.
            let mut first = run.first;
            for shown in indices.shown(run) {
                let positions = TaskRange { first, len: shown.len };
                first = first.saturating_add(shown.len);
                let task = |positions: TaskRange, shown_first: u32| DetailTask {
                    tasks: Some(positions.into()),
                    last_cause: status.cause.map(Into::into),
                    parameters: Vec::new(),
                    shown_first,
                };
                let Some(spec) = spec.filter(|spec| spec.has_parameters()) else {
                    told.push(task(positions, shown.first));
                    continue;
                };
                told.extend(positions.indices().zip(shown.indices()).map(|(position, index)| {
                    let parameters = parameters(job, spec, index);
                    DetailTask { parameters, ..task(TaskRange::one(position), index) }
                }));
            }
        }
    }
    told
}

fn parameters(job: &Job, spec: &JobSpec, index: u32) -> Vec<TaskParameter> {
    let told = crate::parameters(job, spec, index).into_iter();
    told.map(|parameter| TaskParameter { key: parameter.key, value: parameter.value }).collect()
}

/// The messages that tell a node its desired set: details that do not fit beside it come ahead.
///
/// # Errors
/// If the set, or a single detail, is larger than a message may be.
pub fn messages(
    desired: &agent::Desired,
    details: Vec<Detail>,
) -> Result<Vec<Desired>, PayloadError> {
    let room = DETAILS_BYTES_MAX;
    let payload = desired.to_payload()?;
    let mut found: Vec<Desired> = Vec::new();
    let mut batch = Vec::new();
    let mut size = 0;
    for detail in details {
        let len = detail.encoded_len();
        if len > room {
            let what = "assignment detail";
            return Err(PayloadError::TooLong { what, found: len, limit: room });
        }
        if size + len > room {
            let details = std::mem::take(&mut batch);
            found.push(Desired { payload: Bytes::new(), details });
            size = 0;
        }
        size += len;
        batch.push(detail);
    }
    found.push(Desired { payload, details: batch });
    Ok(found)
}
