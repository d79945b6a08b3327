//! Converts an [`AssignmentDetailsMessage`], in which a coordinator sends an assignment's launch
//! spec, gang and tasks, into the [`AssignmentDetails`] for the shim. Only this module validates
//! the message: any input yields the details or an error, never a panic.
//!
//! A *group* is a set of a gang's nodes with the same command and resources.

use super::SessionState;
use crate::accounts::default_login;
use crate::limits::NODE_ASSIGNMENTS_MAX;
use thiserror::Error;
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_shim::launch::{ArrayIndexRange, AssignmentDetails, GangNode, TaskParams};
use yard_common::ExitCause;
use yard_common::egress::Policy as EgressPolicy;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{AllocationId, FeatureLevel, JobId, NodeId, TaskRange};
use yard_common::limits::{
    ARRAY_TASKS_MAX, CHAIN_TASKS_MAX, GANG_NODES_MAX, LABEL_BYTES_MAX, NAME_BYTES_MAX,
    NODE_DEVICES_MAX, RANKS_PER_NODE_MAX, SPEC_BYTES_MAX, SPEC_ENTRIES_MAX,
};
use yard_convert::wire::{Payload, PayloadError};
use yard_core::agent::AssignmentId;
use yard_core::command::Inventory;
use yard_core::launch::LaunchSpec;
use yard_proto::convert::ConvertError;
use yard_proto::internal as wire;
use yard_proto::internal::{AssignmentDetailsMessage, ChainTaskRange, SpareAssignments};

/// Why assignment details are rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum DetailsError {
    /// A value exceeds its limit.
    #[error("{field}: {actual} exceeds the limit of {limit}")]
    LimitExceeded { field: &'static str, actual: u64, limit: u64 },
    /// A required value is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// `node_rank` is out of range, or the gang node at that index is not in the assignment's
    /// group.
    #[error("node_rank: {node_rank} of {node_count} nodes is not a position in group {group}")]
    InvalidNodeRank { node_rank: u32, node_count: usize, group: u8 },
    /// The ranks of the gang are not consecutive.
    #[error("gang[{node_index}].first_rank: expected {expected}, found {actual}")]
    InvalidFirstRank { node_index: usize, actual: u32, expected: u32 },
    /// The assignment was granted a GPU that this node does not have.
    #[error("gpu_uuids: this node has no GPU {0:?}")]
    UnknownGpu(String),
    /// A field cannot be converted.
    #[error("{0}")]
    Convert(#[from] ConvertError),
    /// The launch spec cannot be decoded.
    #[error("{0}")]
    InvalidLaunchSpec(#[from] PayloadError),
    /// The list of nodes cannot be decoded.
    #[error("packed_gang: {0}")]
    InvalidGang(#[from] prost::DecodeError),
}

type Result<T> = std::result::Result<T, DetailsError>;

/// Decodes the details of an assignment. Invalid details are logged, and yield `None`. If this node
/// creates accounts, details without a login get the default login of the job's owner.
pub(super) fn decode(
    session: &SessionState,
    message: AssignmentDetailsMessage,
    feature_level: FeatureLevel,
) -> Option<(AssignmentId, AssignmentDetails)> {
    let allocation = message.allocation_id;
    let decode_result = assignment_id(&message)
        .and_then(|id| Ok((id, to_assignment_details(message, &session.inventory.borrow())?)));
    let (id, mut details) = decode_result
        .inspect_err(
            |error| tracing::error!(allocation, %error, "rejected invalid assignment details"),
        )
        .ok()?;
    if session.accounts.is_some() && details.login.is_none() {
        details.login = Some(default_login(&details.owner));
    }
    session.gpus.choose_ids(&mut details, &session.inventory.borrow());
    session.gpus.add_local_cpus(&mut details.gpus, &session.node_details.borrow().gpus);
    Some((id, AssignmentDetails { feature_level, ..details }))
}

/// Replaces the assignments whose data this node prefetches as a spare.
pub(super) fn accept_spare_assignments(
    session: &SessionState,
    list: SpareAssignments,
    feature_level: FeatureLevel,
) {
    let messages = list.details.into_iter().take(NODE_ASSIGNMENTS_MAX);
    let assignments = messages.filter_map(|message| decode(session, message, feature_level));
    session.spare_assignments.send_replace(assignments.collect());
}

/// The id of the assignment that a message describes.
pub(crate) fn assignment_id(message: &AssignmentDetailsMessage) -> Result<AssignmentId> {
    Ok(AssignmentId {
        allocation: AllocationId(message.allocation_id),
        group_index: parse_group_index(message.group_index)?,
    })
}

/// Validates and converts a message. GPUs get their index from the node's inventory.
pub(crate) fn to_assignment_details(
    message: AssignmentDetailsMessage,
    inventory: &Inventory,
) -> Result<AssignmentDetails> {
    let group_index = parse_group_index(message.group_index)?;
    check_limit("spec", message.job_file_json.len(), SPEC_BYTES_MAX)?;
    check_limit("task_count", message.task_count as usize, ARRAY_TASKS_MAX as usize)?;
    check_limit("tasks", message.tasks.len(), CHAIN_TASKS_MAX as usize)?;
    let nodes = parse_gang_nodes(&message)?;
    let this_node = nodes.get(message.node_rank as usize);
    if this_node.is_none_or(|node| node.group_index != group_index) {
        let node_rank = message.node_rank;
        return Err(DetailsError::InvalidNodeRank {
            node_rank,
            node_count: nodes.len(),
            group: group_index,
        });
    }
    let payload = Some(&message.launch_spec).filter(|payload| !payload.is_empty());
    let launch = payload.map(|payload| LaunchSpec::from_payload(payload)).transpose()?;
    let amounts = message.amounts.as_ref().ok_or(DetailsError::Missing("amounts"))?;
    Ok(AssignmentDetails {
        job: JobId(message.job_id),
        amounts: amounts.into(),
        last_exit_cause: common_last_exit_cause(&message.tasks)?,
        array_indexes: array_index_ranges(&message.tasks)?,
        params: parse_task_params(message.tasks)?,
        gpus: resolve_gpus(message.gpu_uuids, inventory)?,
        group_index,
        node_rank: message.node_rank,
        nodes,
        task_count: message.task_count,
        time_limit_ms: message.time_limit_ms,
        egress_policy_and_gang_addresses: message.egress.map(|egress| {
            (EgressPolicy { allow: egress.allow, deny: egress.deny }, egress.gang_addresses)
        }),
        gpu_parts: u16::try_from(message.gpu_parts_each)
            .unwrap_or(WHOLE_GPU_PARTS)
            .min(WHOLE_GPU_PARTS),
        job_name: check_name_length("job_name", message.job_name)?,
        workspace: check_name_length("workspace", message.workspace)?,
        experiment: Some(check_name_length("experiment", message.experiment)?)
            .filter(|name| !name.is_empty()),
        owner: check_text_length("owner", message.owner)?,
        login: Some(check_text_length("unix_login", message.unix_login)?)
            .filter(|login| !login.is_empty()),
        group_name: check_name_length("group_name", message.group_name)?,
        job_file_json: message.job_file_json,
        launch,
        legacy_inherited_variables: Vec::new(),
        // The message does not set this directory.
        submit_dir: None,
        // The caller sets the feature level that the leader sent on the control stream.
        feature_level: FeatureLevel(0),
    })
}

fn check_limit(field: &'static str, actual: usize, limit: usize) -> Result<()> {
    if actual > limit {
        return Err(DetailsError::LimitExceeded {
            field,
            actual: actual as u64,
            limit: limit as u64,
        });
    }
    Ok(())
}

fn check_name_length(field: &'static str, text: String) -> Result<String> {
    check_limit(field, text.len(), NAME_BYTES_MAX)?;
    Ok(text)
}

fn check_text_length(field: &'static str, text: String) -> Result<String> {
    check_limit(field, text.len(), LABEL_BYTES_MAX)?;
    Ok(text)
}

fn parse_group_index(group_index: u32) -> Result<u8> {
    let limit = u64::from(u8::MAX);
    u8::try_from(group_index).map_err(|_| DetailsError::LimitExceeded {
        field: "group",
        actual: group_index.into(),
        limit,
    })
}

fn parse_gang_nodes(message: &AssignmentDetailsMessage) -> Result<Vec<GangNode>> {
    let packed: wire::PackedGang = prost::Message::decode(&*message.packed_gang)?;
    let wire_nodes = &packed.nodes;
    check_limit("gang", wire_nodes.len(), GANG_NODES_MAX as usize)?;
    let mut nodes = Vec::with_capacity(wire_nodes.len());
    let mut next_rank = 0u32;
    for (node_index, node) in wire_nodes.iter().enumerate() {
        let wire::GangNode { rank_count, first_rank, .. } = *node;
        check_limit("gang.ranks", rank_count as usize, RANKS_PER_NODE_MAX as usize)?;
        if first_rank != next_rank {
            return Err(DetailsError::InvalidFirstRank {
                node_index,
                actual: first_rank,
                expected: next_rank,
            });
        }
        // Cannot overflow: at most 10,000 nodes of 1,024 ranks.
        next_rank += rank_count;
        nodes.push(GangNode {
            group_index: parse_group_index(node.group_index)?,
            name: check_text_length("gang.name", node.node_name.clone())?,
            address: check_text_length("gang.address", node.address.clone())?,
            rank_count,
            node_id: Some(NodeId(node.node_id)),
            // Port 0 means that the agent does not listen for other agents.
            agent_port: u16::try_from(node.peer_port).unwrap_or(0),
            agent_address: check_text_length("gang.agent_address", node.agent_address.clone())?,
        });
    }
    Ok(nodes)
}

fn resolve_gpus(uuids: Vec<String>, inventory: &Inventory) -> Result<Vec<GrantedGpu>> {
    check_limit("gpu_uuids", uuids.len(), NODE_DEVICES_MAX)?;
    let mut granted_gpus = Vec::with_capacity(uuids.len());
    for uuid in uuids {
        let position = inventory.devices.iter().position(|device| device.uuid == uuid);
        let Some(index) = position.and_then(|position| u32::try_from(position).ok()) else {
            return Err(DetailsError::UnknownGpu(uuid.chars().take(LABEL_BYTES_MAX).collect()));
        };
        granted_gpus.push(GrantedGpu { uuid, index, local_cpus: None });
    }
    granted_gpus.sort_by_key(|gpu| gpu.index);
    Ok(granted_gpus)
}

/// The exit cause of the tasks' previous attempts, if it is the same for all tasks. An assignment
/// can pass only one cause to its ranks.
fn common_last_exit_cause(chain_ranges: &[ChainTaskRange]) -> Result<Option<ExitCause>> {
    let parse_cause = |chain_range: &ChainTaskRange| {
        chain_range.last_cause.as_ref().map(ExitCause::try_from).transpose()
    };
    let mut causes = Vec::new();
    for chain_range in chain_ranges {
        causes.push(parse_cause(chain_range)?);
    }
    causes.dedup();
    Ok(if causes.len() == 1 { causes[0] } else { None })
}

/// The ranges of tasks whose array index, the one that is displayed to users, differs from their
/// position. The difference is constant within a range.
fn array_index_ranges(chain_ranges: &[ChainTaskRange]) -> Result<Vec<ArrayIndexRange>> {
    let mut array_ranges = Vec::new();
    for chain_range in chain_ranges {
        let range = parse_task_range(chain_range)?;
        let first_array_index = chain_range.first_user_index;
        if first_array_index != range.first {
            array_ranges.push(ArrayIndexRange { positions: range, first_array_index });
        }
    }
    Ok(array_ranges)
}

fn parse_task_range(chain_range: &ChainTaskRange) -> Result<TaskRange> {
    let range = yard_proto::convert::task_range_from_proto(chain_range.tasks.as_ref())?;
    range.ok_or(DetailsError::Missing("tasks.tasks"))
}

fn parse_task_params(chain_ranges: Vec<ChainTaskRange>) -> Result<Vec<TaskParams>> {
    let mut task_params = Vec::new();
    for chain_range in chain_ranges {
        if chain_range.parameters.is_empty() {
            continue;
        }
        check_limit("parameters", chain_range.parameters.len(), SPEC_ENTRIES_MAX)?;
        let range = parse_task_range(&chain_range)?;
        let json_values = chain_range.parameters.iter().map(|param| &param.json_value);
        let json_values =
            json_values.map(|json| (!json.is_empty()).then(|| json.clone())).collect();
        let pairs =
            chain_range.parameters.into_iter().map(|param| (param.key, param.value)).collect();
        // A range that has parameters consists of a single task.
        task_params.push(TaskParams { task: range.first, params: pairs, json_values });
    }
    Ok(task_params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::gpu::GpuDevice;
    use yard_common::id::BootId;
    use yard_common::{Amounts, Bytes};
    use yard_proto::v1;

    fn sample_inventory() -> Inventory {
        let device = |uuid: &str| GpuDevice {
            uuid: uuid.into(),
            model: "t4".into(),
            memory: Bytes(1 << 30),
            mig: None,
            healthy: true,
        };
        Inventory {
            boot_id: BootId::from_u128(1),
            amounts: Amounts::ZERO,
            devices: vec![device("g0"), device("g1"), device("g2")],
            labels: Vec::new(),
            address: "a".into(),
            version: "1".into(),
            conditions: Vec::new(),
            completed_health_check_number: 0,
            setup: None,
            path_results: None,
            evacuation: None,
            capabilities: None,
        }
    }

    fn gang_node(group_index: u32, rank_count: u32, first_rank: u32) -> wire::GangNode {
        wire::GangNode {
            group_index,
            rank_count,
            first_rank,
            node_name: "n".into(),
            ..Default::default()
        }
    }

    fn pack(nodes: [wire::GangNode; 2]) -> bytes::Bytes {
        prost::Message::encode_to_vec(&wire::PackedGang { nodes: nodes.into() }).into()
    }

    fn sample_message() -> AssignmentDetailsMessage {
        let chain_range = |first, kind: v1::ExitKind| ChainTaskRange {
            tasks: Some(v1::TaskRange { first, len: 1 }),
            last_cause: Some(v1::ExitCause { kind: kind.into(), ..Default::default() }),
            parameters: vec![wire::TaskParameter {
                key: "lr".into(),
                value: "1".into(),
                ..Default::default()
            }],
            first_user_index: first,
        };
        AssignmentDetailsMessage {
            allocation_id: 57,
            group_index: 1,
            job_id: 8,
            job_name: "j".into(),
            job_file_json: "{}".into(),
            node_rank: 1,
            packed_gang: pack([gang_node(0, 2, 0), gang_node(1, 3, 2)]),
            gpu_uuids: vec!["g2".into(), "g1".into()],
            amounts: Some(v1::ResourceAmounts::default()),
            task_count: 9,
            time_limit_ms: Some(7_000),
            tasks: vec![
                chain_range(3, v1::ExitKind::NodeLost),
                chain_range(5, v1::ExitKind::NodeLost),
            ],
            ..Default::default()
        }
    }

    #[test]
    fn a_message_becomes_assignment_details() {
        let message = sample_message();
        let inventory = sample_inventory();
        assert_eq!(assignment_id(&message).unwrap().to_string(), "57/1");
        let details = to_assignment_details(message, &inventory).unwrap();
        assert_eq!((details.first_rank(), details.world_size()), (2, 5));
        let gpus: Vec<_> = details.gpus.iter().map(|gpu| (gpu.index, &*gpu.uuid)).collect();
        assert_eq!(gpus, [(1, "g1"), (2, "g2")]);
        assert_eq!((details.login, details.experiment), (None, None));
        assert_eq!(details.time_limit_ms, Some(7_000));
        assert_eq!(details.last_exit_cause, Some(ExitCause::NodeLost));
        let tasks_with_params: Vec<_> = details.params.iter().map(|param| param.task).collect();
        assert_eq!(tasks_with_params, [3, 5]);
    }

    #[test]
    fn tasks_of_an_array_with_gaps_keep_their_index() {
        // The tasks of `array: 0-3,8-9,12`, starting at position 3.
        let mut message = sample_message();
        let chain_range = |first, len, first_array_index| ChainTaskRange {
            tasks: Some(v1::TaskRange { first, len }),
            first_user_index: first_array_index,
            ..Default::default()
        };
        message.tasks = vec![chain_range(3, 1, 3), chain_range(4, 2, 8), chain_range(6, 1, 12)];
        let details = to_assignment_details(message, &sample_inventory()).unwrap();
        let array_indexes: Vec<u32> = (3..7).map(|task| details.array_index(task)).collect();
        assert_eq!(array_indexes, [3, 8, 9, 12]);
        assert_eq!(
            details.array_indexes.len(),
            2,
            "indexes that equal their position are not stored"
        );
    }

    #[test]
    fn differing_causes_yield_no_last_cause() {
        let mut message = sample_message();
        message.tasks[1].last_cause = None;
        assert_eq!(
            to_assignment_details(message, &sample_inventory()).unwrap().last_exit_cause,
            None
        );
    }

    #[test]
    fn invalid_details_are_rejected_with_the_field_name() {
        type Corrupt = fn(&mut AssignmentDetailsMessage);
        let cases: [(Corrupt, &str); 13] = [
            (|message| message.group_index = 256, "group: 256 exceeds the limit of 255"),
            (|message| message.job_file_json = "x".repeat(SPEC_BYTES_MAX + 1), "spec: "),
            (
                |message| message.node_rank = 2,
                "node_rank: 2 of 2 nodes is not a position in group 1",
            ),
            (
                |message| message.node_rank = 0,
                "node_rank: 0 of 2 nodes is not a position in group 1",
            ),
            (|message| message.node_rank = u32::MAX, "node_rank: "),
            (
                |message| message.packed_gang = pack([gang_node(0, 2, 0), gang_node(1, 3, 1)]),
                "gang[1].first_rank: expected 2, found 1",
            ),
            (
                |message| {
                    message.packed_gang = pack([gang_node(0, u32::MAX, 0), gang_node(1, 3, 2)])
                },
                "gang.ranks: ",
            ),
            (|message| message.packed_gang.truncate(3), "packed_gang: "),
            (
                |message| message.gpu_uuids[0] = "g9".into(),
                "gpu_uuids: this node has no GPU \"g9\"",
            ),
            (|message| message.amounts = None, "amounts is missing"),
            (|message| message.tasks[0].tasks = None, "tasks.tasks is missing"),
            (|message| message.tasks[0].last_cause = Some(Default::default()), "kind: "),
            (|message| message.job_name = "x".repeat(NAME_BYTES_MAX + 1), "job_name: "),
        ];
        for (corrupt, expected_prefix) in cases {
            let mut message = sample_message();
            corrupt(&mut message);
            let error =
                to_assignment_details(message, &sample_inventory()).unwrap_err().to_string();
            assert!(error.starts_with(expected_prefix), "{error} is not {expected_prefix}");
        }
    }
}
