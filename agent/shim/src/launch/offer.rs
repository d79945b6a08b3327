//! The information that the nodes of a gang exchange before their first task.

use crate::checkpoints::discovery::Storage;
use minicbor::{Decode, Encode};
use yard_core::launch::MpiKind;

/// A node's offer to the rest of its gang: the ports and features that it can provide. The shims
/// exchange data in numbered all-gather rounds. Offers are sent in round 0, before the first task,
/// and the launcher uses later rounds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct GangOffer {
    /// Ports that the node has reserved for the job's `preflight`, a test of the network between
    /// the gang's nodes.
    #[n(0)]
    pub(crate) preflight_ports: Vec<u16>,
    /// The kind of MPI that this node has detected for the job. All nodes use the first node's.
    #[n(1)]
    #[cbor(default)]
    pub(crate) mpi_kind: Option<MpiKind>,
    /// A random number, if the node can run a PMIx server. If all nodes can, Open MPI ranks start
    /// without `mpirun`, and the first node's number becomes part of the PMIx namespace's name.
    #[n(2)]
    #[cbor(default)]
    pub(crate) pmix_nonce: Option<u64>,
    /// Whether the node can take part in the all-reduce of the job's `preflight`.
    #[n(3)]
    #[cbor(default)]
    pub(crate) can_all_reduce: bool,
    /// The file system on which the node finds `checkpoint.dir`.
    #[n(4)]
    #[cbor(default)]
    pub(crate) checkpoint_storage: Storage,
}
