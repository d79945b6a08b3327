//! What the nodes of a gang exchange before their first task.

use minicbor::{Decode, Encode};
use yard_core::launch::MpiKind;

/// What a node hands in for round 0, before its first task. Later rounds are the launcher's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Offer {
    /// Ports that were free on it.
    #[n(0)]
    pub(crate) ports: Vec<u16>,
    /// The MPI that its ranks use; all go by that of the first node.
    #[n(1)]
    #[cbor(default)]
    pub(crate) mpi: Option<MpiKind>,
    /// A number of its own if it can serve ranks of Open MPI: they are started without `mpirun` if
    /// all nodes can. That of the first node names what they have in common.
    #[n(2)]
    #[cbor(default)]
    pub(crate) pmix: Option<u64>,
    /// Whether it can take part in an all-reduce before the start.
    #[n(3)]
    #[cbor(default)]
    pub(crate) all_reduce: bool,
}
