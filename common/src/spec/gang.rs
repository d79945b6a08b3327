//! The fields that describe a job's gang: nodes, ranks, per-node resources, the node selector, and
//! roles. A *group* is the set of nodes of one role, or all nodes of a job without roles.
//!
//! The type `Node` is a node of the job file's syntax tree, not of the cluster. For the meaning of
//! `check` and `manual` after a struct's name, see the `record!` macro.

use super::declare::record;
use super::json::Json;
use super::problem::Issue;
use super::run::{Command, Launch};
use super::scalar::{Auto, Count, parse_integer};
use super::text::{LabelKey, LabelValue, Name, NodeName};
use super::tree::Node;
use super::walk::{FieldOutline, JsonDetail, MapView, Scalar, SpecValue, Walk};
use crate::gpu::{GpuQuantity, GpuRequest, MigProfile};
use crate::limits::{GANG_NODES_MAX, NODE_DEVICES_MAX, NODE_GROUPS_MAX, RANKS_PER_NODE_MAX};
use crate::{Bytes, Cpus, ErrorCode};
use std::collections::BTreeMap;

pub use super::gpus::{GpuIds, GpuMemory, Gpus, Visible};

/// The number of distinct nodes: a fixed number, or a range for an elastic gang.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nodes {
    min: u32,
    max: u32,
}

impl Nodes {
    /// One node.
    pub const ONE: Nodes = Nodes { min: 1, max: 1 };

    /// The range `min..=max`; `None` if it is empty, includes 0, or exceeds the limit for a gang.
    #[must_use]
    pub fn between(min: u32, max: u32) -> Option<Nodes> {
        (1 <= min && min <= max && max <= GANG_NODES_MAX).then_some(Nodes { min, max })
    }

    /// The minimum number of nodes that the gang runs with.
    #[must_use]
    pub fn min(self) -> u32 {
        self.min
    }

    /// The maximum number of nodes that the gang uses.
    #[must_use]
    pub fn max(self) -> u32 {
        self.max
    }

    /// Whether the size may change.
    #[must_use]
    pub fn is_elastic(self) -> bool {
        self.min < self.max
    }
}

impl Scalar for Nodes {
    const EXPECTED: &'static str = "a number of nodes such as 4, or 4..16";

    fn parse(text: &str) -> Result<Nodes, Issue> {
        let parse_count = |text: &str| parse_integer(text.trim(), 1, GANG_NODES_MAX.into());
        // Accept `4-16`, as Slurm does. A leading dash is a minus sign, not a range.
        let split_at_dash = || text.split_once('-').filter(|(min, _)| !min.is_empty());
        let (min, max) = match text.split_once("..").or_else(split_at_dash) {
            Some((min, max)) => (parse_count(min)?, parse_count(max)?),
            None => parse_count(text).map(|count| (count, count))?,
        };
        if min > max {
            let fix = format!("write {max}..{min}");
            let issue = Issue::new(ErrorCode::OutOfRange, "the range ends before it starts", fix);
            return Err(issue.with_suggestion(Some(format!("{max}..{min}"))));
        }
        Ok(Nodes { min: min as u32, max: max as u32 })
    }

    fn to_json(&self) -> Json {
        if self.is_elastic() {
            Json::Text(format!("{}..{}", self.min, self.max))
        } else {
            Json::Int(self.min.into())
        }
    }
}

/// The number of ranks on each node, or `auto`.
pub type RanksPerNode = Auto<Count<1, RANKS_PER_NODE_MAX>>;

/// The number of ranks on each node of a group. Unless the job requests a number, it is one per GPU
/// if the launcher starts a rank per GPU, and otherwise 1.
#[must_use]
pub fn ranks_per_node(requested: RanksPerNode, resources: &Resources, launch: Launch) -> u32 {
    let default_rank_count = match resources.gpu_request().count {
        GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) if launch.starts_rank_per_gpu() => {
            count.into()
        }
        GpuQuantity::None | GpuQuantity::Whole(_) | GpuQuantity::Part(_) | GpuQuantity::Mig(..) => {
            1
        }
    };
    requested.fixed().map_or(default_rank_count, |rank_count| rank_count.get())
}

record! {
    /// The resources that an attempt gets on each node of a group. Its ranks on that node share
    /// them.
    pub struct Resources check check_resources {
        /// CPUs per node. `auto` is 1 per rank or, with GPUs, the same share of the smallest
        /// suitable node as the GPUs.
        cpus: Auto<Cpus> = Auto::Auto,
        /// Memory per node. `auto` is the same share of a node as the CPUs or GPUs.
        memory: Auto<Bytes> = Auto::Auto,
        /// GPUs per node, such as `8`, `h100:8`, `[h100:8, h200:8]` or `0.5`.
        gpus: Gpus = Gpus::NONE,
        /// MIG instances per node, instead of GPUs. `yard node show` lists a node's profiles.
        mig: Option<Mig> = None,
        /// Per-node limit on scratch files, logs and outputs; unlimited by default.
        disk: Option<Bytes> = None,
    }
}

impl Resources {
    /// The resources of a group that specifies none.
    #[must_use]
    pub fn defaults() -> Resources {
        Resources { cpus: Auto::Auto, memory: Auto::Auto, gpus: Gpus::NONE, mig: None, disk: None }
    }

    /// The requested GPUs or MIG instances, in the scheduler's form.
    #[must_use]
    pub fn gpu_request(&self) -> GpuRequest {
        let GpuMemory(memory_min) = self.gpus.memory;
        GpuRequest {
            count: self.mig.map_or(self.gpus.count, |mig| GpuQuantity::Mig(mig.profile, mig.count)),
            models: self.gpus.model.iter().map(|model| model.as_str().to_string()).collect(),
            memory_min,
        }
    }
}

fn check_resources(resources: &Resources, map: &MapView<'_>, walk: &mut Walk) {
    let gpus_location = map.get("gpus").map_or(map.location, |tree_node| &tree_node.at);
    if resources.mig.is_some() && resources.gpus.count != GpuQuantity::None {
        let issue = Issue::new(
            ErrorCode::Conflict,
            "a job cannot request both GPUs and MIG instances on a node",
            "keep resources.gpus or resources.mig",
        );
        walk.within("mig", |walk| walk.report(gpus_location, String::new(), issue));
    }
    // The shim lists the instances of a stored job by their UUIDs.
    if resources.mig.is_some()
        && resources.gpus.ids == super::gpus::GpuIds::Index
        && !walk.is_stored_job
    {
        let issue = Issue::new(
            ErrorCode::Conflict,
            "a MIG instance has no index: CUDA selects it only by its UUID",
            "remove resources.gpus.ids, or request whole GPUs",
        );
        walk.within("gpus", |walk| walk.report(gpus_location, String::new(), issue));
    }
    let has_gpu_constraints =
        !resources.gpus.model.is_empty() || resources.gpus.memory != GpuMemory::ANY;
    if has_gpu_constraints && resources.mig.is_none() && resources.gpus.count == GpuQuantity::None {
        let issue = Issue::new(
            ErrorCode::FieldMissing,
            "the GPU request has a model or a memory size, but no count",
            "add the count: {count: 8, model: h100}",
        );
        walk.within("gpus", |walk| walk.report(gpus_location, String::new(), issue));
    }
    if resources.memory == Auto::Fixed(Bytes(0)) {
        let issue = Issue::new(
            ErrorCode::OutOfRange,
            "a rank needs memory",
            "write an amount above zero, or auto",
        );
        walk.within("memory", |walk| walk.report(map.location, "0".into(), issue));
    }
}

/// MIG instances of one profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mig {
    /// The profile.
    pub profile: MigProfile,
    /// The number of instances, at least 1.
    pub count: u16,
}

impl Scalar for Mig {
    const EXPECTED: &'static str = "MIG instances such as 1g.10gb:2";

    /// Parses `1g.10gb:2`. The count defaults to 1.
    fn parse(text: &str) -> Result<Mig, Issue> {
        let (profile, count) = text.split_once(':').unwrap_or((text, "1"));
        let count = parse_integer(count, 1, NODE_DEVICES_MAX as i64)? as u16;
        let profile = profile.parse().map_err(|()| {
            let message = "this is not a MIG profile";
            let fix = "write it as `nvidia-smi mig -lgip` shows it, in lower case: 1g.10gb";
            Issue::new(ErrorCode::UnknownValue, message, fix)
        })?;
        Ok(Mig { profile, count })
    }

    fn to_json(&self) -> Json {
        Json::Text(format!("{}:{}", self.profile, self.count))
    }
}

record! {
    /// Constraints on the nodes that a job may use.
    pub struct NodeSelector check check_node_selector {
        /// Labels that a node must have.
        labels: BTreeMap<LabelKey, LabelValue> = BTreeMap::new(),
        /// Nodes that the job must not use, at most 1,024.
        exclude_nodes: Vec<NodeName> = Vec::new(),
        /// The only nodes that the job may use, at most 1,024. An empty list allows all nodes.
        only_nodes: Vec<NodeName> = Vec::new(),
        /// Node label of a topology level, such as `rack`, that the whole gang must fit into.
        within: Option<Name> = None,
        /// Node label of a topology level that the gang should fit into if possible.
        prefer: Option<Name> = None,
    }
}

impl NodeSelector {
    /// A selector that allows every node.
    #[must_use]
    pub fn anywhere() -> NodeSelector {
        NodeSelector {
            labels: BTreeMap::new(),
            exclude_nodes: Vec::new(),
            only_nodes: Vec::new(),
            within: None,
            prefer: None,
        }
    }
}

fn check_node_selector(selector: &NodeSelector, map: &MapView<'_>, walk: &mut Walk) {
    let exclude_nodes_location =
        map.get("exclude_nodes").map_or(map.location, |tree_node| &tree_node.at);
    let only_nodes: std::collections::BTreeSet<_> = selector.only_nodes.iter().collect();
    if let Some(conflicting_node) =
        selector.exclude_nodes.iter().find(|node_name| only_nodes.contains(node_name))
    {
        let message = "this node is also in place.only_nodes";
        let issue = Issue::new(ErrorCode::Conflict, message, "remove it from one of the two lists");
        walk.within("exclude_nodes", |walk| {
            walk.report(exclude_nodes_location, conflicting_node.to_string(), issue)
        });
    }
}

// `Alternative` and `Role` implement `SpecValue` by hand only to set `LIST_MAX`.
record! {
    /// An alternative node count and resources for a job: an entry of `any_of`.
    pub struct Alternative manual {
        /// Number of nodes of this alternative.
        nodes: Nodes = Nodes::ONE,
        /// Per-node resources of this alternative.
        resources: Resources = Resources::defaults(),
    }
}

impl SpecValue for Alternative {
    const LIST_MAX: usize = NODE_GROUPS_MAX;

    fn read(node: &Node, walk: &mut Walk) -> Option<Alternative> {
        Alternative::read_record(node, walk)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Alternative::fields()
    }
}

record! {
    /// A role: one of a gang's groups of nodes, with its own command and resources.
    pub struct Role manual {
        /// Name of the role, such as `ps`.
        name: Name,
        /// Number of nodes of the role.
        nodes: Nodes = Nodes::ONE,
        /// Processes on each node of the role.
        ranks_per_node: RanksPerNode = Auto::Auto,
        /// Per-node resources of the role.
        resources: Resources = Resources::defaults(),
        /// Command that the role's ranks run.
        command: Command,
        /// Whether the job waits for this role. If false, the role is stopped when the first role
        /// has finished.
        decides: bool = true,
    }
}

impl SpecValue for Role {
    const LIST_MAX: usize = NODE_GROUPS_MAX;

    fn read(node: &Node, walk: &mut Walk) -> Option<Role> {
        Role::read_record(node, walk)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Role::fields()
    }
}
