//! Builds the *detail* of an assignment: the data that its agent needs in addition to the desired
//! set, such as the launch spec and the gang's nodes. Each detail is encoded as one
//! [`AssignmentDetailsMessage`]. A message to an agent, such as a [`DesiredSetUpdate`], can contain
//! many details.

use crate::task::{RankRange, TaskIndices, rank_ranges};
use crate::wire::{Payload, PayloadError};
use bytes::Bytes;
use prost::Message;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange, WorkspaceId};
use yard_common::image::Reference;
use yard_common::limits::{INTERNAL_MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX};
use yard_common::spec::JobSpec;
use yard_core::agent::{self, AssignmentId, Chain};
use yard_core::command::capability;
use yard_core::job::{CompiledJob, TaskShape};
use yard_core::launch::{
    self, DataSources, LaunchSpec, MountSpec, Network, NodeNetworkInfo, Route,
};
use yard_core::state::{Allocation, Assignment, Job, SecretName, State};
use yard_proto::internal::{
    AssignmentDetailsMessage, ChainTaskRange, DesiredSetUpdate, GangNode, PackedGang,
    SpareAssignments, TaskParameter,
};

/// The maximum total size of the details in one message. It leaves space for the largest desired
/// set, and 1 MiB for the encoding overhead.
const DETAILS_BYTES_MAX: usize = INTERNAL_MESSAGE_BYTES_MAX - PAYLOAD_BYTES_MAX - (1 << 20);

/// A job's spec, parsed once for all of its assignments.
#[derive(Clone, Debug)]
pub struct ParsedSpec {
    /// `None` if this version cannot parse the spec, because a later version wrote it.
    spec: Option<JobSpec>,
    /// The spec as JSON, from which agents read the job's own mounts.
    agent_json: String,
}

impl ParsedSpec {
    /// Parses the spec of a job, and applies the `any_of` alternative that the job currently uses.
    #[must_use]
    pub fn parse(job: &Job) -> ParsedSpec {
        let spec = JobSpec::from_json(&job.spec).ok();
        let spec = spec.map(|spec| spec.with_alternative(job.compiled.shape_index.unwrap_or(0)));
        let agent_json =
            spec.as_ref().map_or_else(|| job.spec.to_string(), JobSpec::to_json_for_agents);
        let stops_at_failure = job.compiled.stop_at_failure_marker.is_some();
        let spec = if stops_at_failure { spec } else { spec.map(JobSpec::with_explicit_shell) };
        ParsedSpec { spec, agent_json }
    }
}

/// The part of a detail that is the same for all nodes of an attempt.
#[derive(Debug)]
pub struct GangLayout {
    node_ids: Vec<NodeId>,
    network: Network,
    nodes: Vec<GangNode>,
    /// `nodes`, encoded as a [`PackedGang`].
    encoded_nodes: Bytes,
    /// The directory that all nodes of the gang share, if there is one.
    shared_directory: Option<String>,
}

impl GangLayout {
    /// Computes the layout of a running attempt.
    #[must_use]
    pub fn new(state: &State, allocation: &Allocation, parsed_spec: &ParsedSpec) -> GangLayout {
        let task_shape: &TaskShape = state.task_shapes.get(allocation.task_shape_id);
        let rank_ranges = rank_ranges(Some(task_shape), &allocation.assignments);
        let node_ids: Vec<NodeId> =
            allocation.assignments.iter().map(|assignment| assignment.node).collect();
        let network = choose_network(state, &node_ids, parsed_spec.spec.as_ref());
        let nodes = rank_ranges
            .iter()
            .zip(&network.routes)
            .map(|(rank_range, route)| gang_node(state, task_shape, rank_range, route))
            .collect();
        let packed_gang = PackedGang { nodes };
        let shared_directory = shared_directory(state, &allocation.assignments).map(String::from);
        GangLayout {
            node_ids,
            network,
            encoded_nodes: packed_gang.encode_to_vec().into(),
            nodes: packed_gang.nodes,
            shared_directory,
        }
    }
}

/// Builds the detail of one assignment on `node`. Returns `None` if the state has no such
/// assignment. That includes a leftover (an assignment of a finished attempt), which can start
/// nothing.
#[must_use]
pub fn build_detail(
    state: &State,
    node: NodeId,
    id: AssignmentId,
    parsed_spec: &ParsedSpec,
    layout: &GangLayout,
) -> Option<AssignmentDetailsMessage> {
    let allocation = state.allocations.get(id.allocation)?;
    build_detail_in(state, allocation, node, id, parsed_spec, layout)
}

/// Builds the details from which `node` prefetches data as a spare of `allocations`. Omits those
/// that do not fit into one message.
#[must_use]
pub fn spare_assignments_message(
    state: &State,
    node: NodeId,
    allocations: &[AllocationId],
) -> SpareAssignments {
    let mut total_bytes = 0;
    let details = allocations.iter().filter_map(|id| build_spare_detail(state, node, *id));
    let details = details.take_while(|detail| {
        total_bytes += detail.encoded_len();
        total_bytes <= DETAILS_BYTES_MAX
    });
    SpareAssignments { details: details.collect() }
}

/// Builds the detail of the assignment that a spare would run. Its gang has only that node, since
/// the spare's position in the next attempt is unknown.
fn build_spare_detail(
    state: &State,
    node: NodeId,
    allocation_id: AllocationId,
) -> Option<AssignmentDetailsMessage> {
    let allocation = state.allocations.get(allocation_id)?;
    let job = state.jobs.get(allocation.job)?;
    let spare = allocation.spares().iter().find(|spare| spare.node == node)?;
    let group_index = job.compiled.sizing().group_index;
    let mut assignments = allocation.assignments.iter();
    let replaced = assignments.find(|assignment| assignment.group_index == group_index)?;
    let assignment = Assignment { node, amounts: spare.amounts, gpus: spare.gpus, ..*replaced };
    let allocation = Allocation { assignments: vec![assignment], ..allocation.clone() };
    let parsed_spec = ParsedSpec::parse(job);
    let layout = GangLayout::new(state, &allocation, &parsed_spec);
    let id = AssignmentId { allocation: allocation_id, group_index };
    build_detail_in(state, &allocation, node, id, &parsed_spec, &layout)
}

/// Like [`build_detail`], for an allocation that need not be in the state.
fn build_detail_in(
    state: &State,
    allocation: &Allocation,
    node: NodeId,
    id: AssignmentId,
    parsed_spec: &ParsedSpec,
    layout: &GangLayout,
) -> Option<AssignmentDetailsMessage> {
    let job = state.jobs.get(allocation.job)?;
    let task_shape: &TaskShape = state.task_shapes.try_get(allocation.task_shape_id)?;
    let node_rank = allocation.assignment_index(node, id.group_index)?;
    let assignment = &allocation.assignments[node_rank];
    let owner = state.principals.get(job.owner);
    let or_empty = |name: Option<&str>| name.unwrap_or_default().to_string();
    let token = attempt_token(job, id.allocation);
    let gang_without_nodes = launch::Gang {
        network: Some(&layout.network),
        allocation: id.allocation,
        shared_directory: layout.shared_directory.as_deref(),
        forces_preflight: previous_attempt_exited_nonzero(job, &allocation.chain)
            && can_run_preflight(&layout.nodes),
        token: &token,
        ..launch::Gang::new(&[], node_rank, assignment.amounts)
    };
    let resolve_on_node = |volume| launch::resolve_mount_on_node(state, volume, node);
    let find_volume =
        |name: &str| launch::workspace_volume(state, job.workspace, name).map(resolve_on_node);
    let sources = DataSources { code: job.compiled.code.as_deref(), find_volume: &find_volume };
    let pool = state.nodes.get(node).map(|node| node.pool);
    let pool_volumes = pool
        .map(|pool| launch::pool_volumes(state, pool, job.workspace))
        .into_iter()
        .flatten()
        .map(|(workspace, volume)| (workspace, resolve_on_node(volume)));
    Some(AssignmentDetailsMessage {
        allocation_id: id.allocation.0,
        group_index: id.group_index.into(),
        job_id: allocation.job.0,
        job_name: job.compiled.name.to_string(),
        workspace: or_empty(state.workspaces.get(job.workspace).map(|workspace| &*workspace.name)),
        experiment: or_empty(
            job.experiment
                .and_then(|id| state.experiments.get(id))
                .map(|experiment| &*experiment.name),
        ),
        owner: or_empty(owner.map(|owner| &*owner.name)),
        unix_login: or_empty(owner.and_then(|owner| owner.unix_login.as_deref())),
        launch_spec: compile_launch_spec(
            parsed_spec,
            &layout.nodes,
            gang_without_nodes,
            &sources,
            job,
            pool_volumes.collect(),
        )
        .map(|launch| with_image_pins_and_credentials(launch, state, id))
        .map(|launch| crate::vm_disk::with_shared_paths(launch, state, node))
        .map(|launch| with_continuation_facts(launch, state, job, parsed_spec))
        .map(|launch| with_trial_parameters(launch, job, parsed_spec, &allocation.chain))
        .map(|launch| {
            crate::checkpoint::with_checkpoint_and_tracker(launch, state, job, allocation)
        })
        .and_then(|launch| launch.to_payload().ok())
        .unwrap_or_default(),
        job_file_json: parsed_spec.agent_json.clone(),
        group_name: group_name(task_shape, assignment.group_index),
        node_rank: u32::try_from(node_rank).ok()?,
        gang: Vec::new(),
        packed_gang: layout.encoded_nodes.clone(),
        gpu_uuids: crate::node::gpu_uuids(state, node, &assignment.gpus),
        gpu_parts_each: assignment.gpus.parts.into(),
        amounts: Some((&assignment.amounts).into()),
        task_count: job.tasks.range().len,
        tasks: chain_tasks(job, parsed_spec.spec.as_ref(), &allocation.chain),
        time_limit_ms: job.compiled.time_limit_ms,
        egress: crate::egress::egress_restrictions(state, node, &layout.node_ids),
    })
}

/// A secret of one attempt. Neither nodes nor other users receive a job's request id.
fn attempt_token(job: &Job, allocation: yard_common::id::AllocationId) -> String {
    let input = minicbor::to_vec((job.request_id, allocation)).expect("memory cannot fail");
    blake3::Hash::from(blake3::derive_key("Trainyard attempt token", &input)).to_hex().to_string()
}

/// Adds the facts by which a scoring job recognizes the files that have changed since the jobs that
/// it continues.
fn with_continuation_facts(
    mut launch: LaunchSpec,
    state: &State,
    job: &Job,
    parsed_spec: &ParsedSpec,
) -> LaunchSpec {
    let continuation = launch.worker.as_mut().and_then(|worker| worker.continuation.as_mut());
    let Some(continuation) = continuation else { return launch };
    let earlier_jobs = || continuation.earlier_jobs.iter().map(|id| state.jobs.get(*id));
    let has_same_code = |earlier: &Job| {
        let hash = |job: &Job| job.compiled.code.as_ref().map(|code| code.manifest_sha256);
        hash(earlier) == hash(job)
    };
    let has_other_code = !earlier_jobs().all(|earlier| earlier.is_some_and(has_same_code));
    let times = earlier_jobs().map(|earlier| earlier.map_or(0, |it| it.submitted_at.wall_ms));
    // A job's output or a version of data never changes, although each copy of it is new.
    let reads_job_output = parsed_spec.spec.as_ref().is_some_and(|spec| {
        let variable = spec.batch.as_ref().and_then(|batch| batch.split_items_variable());
        let mut job_inputs =
            spec.inputs.iter().filter(|(_, it)| it.job.is_some() || it.data.is_some());
        job_inputs.any(|(name, _)| {
            variable.is_some_and(|(it, _)| it.strip_prefix("YARD_INPUT_") == Some(&name.upper()))
        })
    });
    let oldest_wall_ms = times.min().filter(|_| !reads_job_output);
    continuation.has_other_code = Some(has_other_code);
    continuation.oldest_wall_ms = oldest_wall_ms;
    launch
}

/// Whether the previous attempt exited with a nonzero code, as ranks do if they cannot reach each
/// other. The next attempt then runs the preflight check, which tests the network between its
/// nodes.
fn previous_attempt_exited_nonzero(job: &Job, chain: &Chain) -> bool {
    let first_range_and_status =
        chain.0.first().and_then(|link| job.tasks.within(link.tasks).next());
    let cause = first_range_and_status.and_then(|(_, status)| status.cause);
    // A failed preflight check has an exit cause other than `Exited`, so the next attempt skips the
    // check. Otherwise the check would keep failing a job that needs no network.
    cause.is_some_and(|cause| matches!(cause, ExitCause::Exited(code) if code != 0))
}

/// Whether a gang can run the preflight check: it has several nodes, and all of their agents listen
/// for peers.
fn can_run_preflight(gang: &[GangNode]) -> bool {
    gang.len() > 1 && gang.iter().all(|node| node.peer_port > 0)
}

/// Compiles the launch spec for one node of the gang. Returns `None` on failure; the agent then
/// fails the attempt.
fn compile_launch_spec(
    parsed_spec: &ParsedSpec,
    gang_nodes: &[GangNode],
    gang_without_nodes: launch::Gang<'_>,
    sources: &DataSources<'_>,
    job: &Job,
    pool_volumes: Vec<(WorkspaceId, MountSpec)>,
) -> Option<LaunchSpec> {
    let nodes = gang_nodes.iter().map(|node| launch::GangNode {
        group_index: u8::try_from(node.group_index).unwrap_or(u8::MAX),
        address: &node.address,
        rank_count: node.rank_count,
    });
    let nodes: Vec<launch::GangNode<'_>> = nodes.collect();
    let gang = launch::Gang { nodes: &nodes, ..gang_without_nodes };
    let launch =
        parsed_spec.spec.as_ref().and_then(|spec| launch::compile(spec, &gang, sources).ok());
    launch.map(|launch| LaunchSpec {
        locality: job.compiled.locality.clone(),
        auto_resume_marker: job.compiled.auto_resume_marker,
        ..launch::with_pool_volumes(with_compiled_timeouts(launch, &job.compiled), pool_volumes)
    })
}

/// Replaces the timeouts of the job's spec by those of the compiled job, which its queue may have
/// shortened, and applies the queue's default expiry.
fn with_compiled_timeouts(mut launch: LaunchSpec, compiled: &CompiledJob) -> LaunchSpec {
    let keep_default_ms = compiled.retention.as_ref().and_then(|retention| retention.default_ms);
    for output in &mut launch.outputs {
        output.keep_ms = output.keep_ms.or(keep_default_ms);
    }
    launch.stop.grace_ms = compiled.grace_ms;
    launch.prepare_timeout_ms = Some(compiled.prepare_timeout_ms);
    if let Some(prepare) = &mut launch.prepare {
        prepare.timeout_ms = compiled.prepare_timeout_ms;
    }
    if let Some(checkpoint) = &mut launch.checkpoint
        && let Some(policy) = compiled.checkpoint
    {
        checkpoint.time_limit_lead_ms = policy.wait_ms;
        if let Some(managed) = &mut checkpoint.managed {
            managed.copy_timeout_ms = policy.total_wait_ms_max;
            managed.may_use_chunks = compiled.has_chunked_checkpoints();
        }
    }
    launch
}

/// Adds the parameters of the chain's trial to a launch spec, if the job is a search.
fn with_trial_parameters(
    launch: LaunchSpec,
    job: &Job,
    parsed_spec: &ParsedSpec,
    chain: &Chain,
) -> LaunchSpec {
    let trial = chain.0.first().and_then(|link| job.trial(link.tasks.first));
    let Some((trial, spec)) = trial.zip(parsed_spec.spec.as_ref()) else { return launch };
    launch::with_trial_parameters(launch, spec, &trial.parameter_values)
}

/// Adds the pinned image digests to a launch spec. If the job has no credentials for the image's
/// registry, selects the cluster's credentials for it, if there are any.
fn with_image_pins_and_credentials(
    mut launch: LaunchSpec,
    state: &State,
    id: AssignmentId,
) -> LaunchSpec {
    let Some(image) = &mut launch.image else { return launch };
    image.digest = state.image_digest(id.allocation);
    image.previous_digest = state.previous_image_digest(id.allocation);
    if let (None, Ok(Reference::Registry(registry_image))) =
        (&image.credential_source, image.reference.parse())
    {
        let has_cluster_credentials =
            state.secrets.contains(&SecretName::of_registry(&registry_image.host));
        image.credential_source =
            has_cluster_credentials.then_some(launch::RegistryCredentialSource::Cluster);
    }
    launch
}

/// Describes the network that a job uses on `nodes`, such as `10.0.0.0/24 (eth0)`. Returns `None`
/// for a single node, or if the interfaces are unknown.
#[must_use]
pub fn describe_network(state: &State, job: JobId, nodes: &[NodeId]) -> Option<String> {
    let job = state.jobs.get(job).filter(|_| nodes.len() > 1)?;
    let spec = JobSpec::from_json(&job.spec).ok();
    Some(choose_network(state, nodes, spec.as_ref()).to_string()).filter(|text| !text.is_empty())
}

/// Chooses the network over which the ranks of a gang communicate.
fn choose_network(state: &State, nodes: &[NodeId], spec: Option<&JobSpec>) -> Network {
    let network_info_of = |node: &NodeId| {
        let inventory = state.nodes.get(*node).map(|node| &node.inventory);
        let capabilities = inventory.and_then(|inventory| inventory.capabilities.as_deref());
        NodeNetworkInfo {
            address: inventory.map_or("", |inventory| inventory.address.as_str()),
            capabilities: capabilities.unwrap_or_default(),
        }
    };
    let network_infos: Vec<NodeNetworkInfo<'_>> = nodes.iter().map(network_info_of).collect();
    let requested_interface = spec.and_then(|spec| spec.launch_options.interface.as_ref());
    Network::choose(&network_infos, requested_interface.map(|name| name.as_str()))
}

/// The directory that a gang's nodes share; `None` unless all of them report the same shared
/// directory.
fn shared_directory<'a>(state: &'a State, assignments: &[Assignment]) -> Option<&'a str> {
    let directory_of = |assignment: &Assignment| {
        let inventory = &state.nodes.get(assignment.node)?.inventory;
        inventory.capability(capability::SHARED_DIRECTORY).map(|capability| &*capability.details)
    };
    let directory = directory_of(assignments.first()?)?;
    assignments
        .iter()
        .all(|assignment| directory_of(assignment) == Some(directory))
        .then_some(directory)
}

fn group_name(task_shape: &TaskShape, group_index: u8) -> String {
    task_shape
        .groups
        .get(usize::from(group_index))
        .map(|group| group.name.to_string())
        .unwrap_or_default()
}

fn gang_node(
    state: &State,
    task_shape: &TaskShape,
    rank_range: &RankRange<'_>,
    route: &Route,
) -> GangNode {
    let assignment = rank_range.assignment;
    let inventory = state.nodes.get(assignment.node).map(|node| &node.inventory);
    GangNode {
        group_index: assignment.group_index.into(),
        group_name: group_name(task_shape, assignment.group_index),
        node_id: assignment.node.0,
        node_name: crate::node_name(state, assignment.node),
        address: route.address.to_string(),
        peer_port: inventory.and_then(|inventory| inventory.peer_port()).map_or(0, u32::from),
        agent_address: inventory.map_or(String::new(), |inventory| inventory.address.clone()),
        rank_count: rank_range.rank_count,
        first_rank: rank_range.first_rank,
        gpu_count: u32::try_from(assignment.gpus.devices.positions().count()).unwrap_or(u32::MAX),
    }
}

/// Lists the tasks of a chain in order. Consecutive tasks that differ only in their index form one
/// entry. A task has a position within its job, and an array index, which is called its *user
/// index* here: see [`TaskIndices`].
fn chain_tasks(job: &Job, spec: Option<&JobSpec>, chain: &Chain) -> Vec<ChainTaskRange> {
    let indices = TaskIndices::for_job(&job.compiled);
    let has_parameter_types = spec.is_some_and(JobSpec::needs_parameter_types);
    let mut entries = Vec::new();
    for link in &chain.0 {
        for (status_range, status) in job.tasks.within(link.tasks) {
            // The ranges of user indices cover the positions of `status_range` in order, without
            // gaps.
            let mut next_position = status_range.first;
            for user_range in indices.to_user_ranges(status_range) {
                let positions = TaskRange { first: next_position, len: user_range.len };
                next_position = next_position.saturating_add(user_range.len);
                let new_entry = |positions: TaskRange, first_user_index: u32| ChainTaskRange {
                    tasks: Some(positions.into()),
                    last_cause: status.cause.map(Into::into),
                    parameters: Vec::new(),
                    first_user_index,
                };
                let Some(spec) = spec.filter(|spec| spec.has_parameters()) else {
                    entries.push(new_entry(positions, user_range.first));
                    continue;
                };
                for (position, user_index) in positions.indices().zip(user_range.indices()) {
                    let parameters = detail_parameters(job, spec, user_index, has_parameter_types);
                    let entry = new_entry(TaskRange::one(position), user_index);
                    entries.push(ChainTaskRange { parameters, ..entry });
                }
            }
        }
    }
    entries
}

/// The parameters of a task. They have a `json_value` only if the agent cannot infer their types
/// from their text: if `has_parameter_types` is true, or if the task's entry in `array.each` has a
/// capitalized Boolean, such as `False`.
fn detail_parameters(
    job: &Job,
    spec: &JobSpec,
    user_index: u32,
    has_parameter_types: bool,
) -> Vec<TaskParameter> {
    let typed_parameters = match spec.row_with_booleans(user_index) {
        Some(parameters) => parameters,
        None if has_parameter_types => spec.typed_parameters(user_index),
        None => Vec::new(),
    };
    let mut json_values = typed_parameters.iter().map(|(_, value)| value.to_json());
    let api_parameters = crate::task_parameters(job, spec, user_index).into_iter();
    api_parameters
        .map(|parameter| TaskParameter {
            key: parameter.key,
            value: parameter.value,
            json_value: json_values.next().unwrap_or_default(),
        })
        .collect()
}

/// Builds the messages that send a desired set and its details to a node. The last message has the
/// desired set. Details that do not fit into that message are sent in earlier ones.
///
/// # Errors
/// If the desired set, or a single detail, exceeds its size limit.
pub fn desired_set_messages(
    desired_set: &agent::DesiredSet,
    details: Vec<AssignmentDetailsMessage>,
) -> Result<Vec<DesiredSetUpdate>, PayloadError> {
    let payload = desired_set.to_payload()?;
    let mut messages: Vec<DesiredSetUpdate> = Vec::new();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for detail in details {
        let detail_bytes = detail.encoded_len();
        if detail_bytes > DETAILS_BYTES_MAX {
            return Err(PayloadError::TooLong {
                payload_name: "assignment detail",
                size_bytes: detail_bytes,
                limit_bytes: DETAILS_BYTES_MAX,
            });
        }
        if batch_bytes + detail_bytes > DETAILS_BYTES_MAX {
            let details = std::mem::take(&mut batch);
            messages.push(DesiredSetUpdate { payload: Bytes::new(), details });
            batch_bytes = 0;
        }
        batch_bytes += detail_bytes;
        batch.push(detail);
    }
    messages.push(DesiredSetUpdate { payload, details: batch });
    Ok(messages)
}
