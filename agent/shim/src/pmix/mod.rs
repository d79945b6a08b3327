//! PMIx: how ranks of Open MPI find each other.
//!
//! ```text
//!   ranks --PMIx--> pmix-server --socket--> shim ===gang=== shims of the other nodes
//! ```
//!
//! Open MPI and its `mpirun` speak it by a library, `libpmix`, whose protocol changes with it. So
//! the library itself is the server, in a process of its own that runs as the job's user, among the
//! processes of the job: the shim must not run code of others, nor end with it (docs/adr/0040).
//! [`main`] is that process. It knows the ranks of its node alone; what they tell all others goes
//! through the shims, as with `crate::pmi`.
//!
//! What PMIx calls a *fence* is a barrier at which ranks tell something to all.
//!
//! `Ranks` is what the shim makes of it, and does no I/O.

mod program;
mod ranks;

pub use program::main;
pub(crate) use ranks::{Act, Ranks};

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use yard_agent_sys::Space;

/// Variables of a rank.
pub(crate) type Variables = Vec<(String, String)>;

/// From the shim to the server. Bytes that are not there are an error for whoever waits for them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum ToServer {
    /// The first message.
    #[n(0)]
    Begin(#[n(0)] Space),
    /// What ranks of all nodes have told at the oldest fence that is not over.
    #[n(1)]
    Fenced(#[n(0)] Option<ByteVec>),
    /// What has a rank of this node told? The number comes back with the answer.
    #[n(2)]
    Find(#[n(0)] u64, #[n(1)] u32),
    /// The answer to [`FromServer::Find`].
    #[n(3)]
    Found(#[n(0)] u64, #[n(1)] Option<ByteVec>),
}

/// From the server to the shim. Ranks are counted on their node, unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum FromServer {
    /// Ranks may start, with these variables each.
    #[n(0)]
    Ready(#[n(0)] Vec<Variables>),
    /// There will be no server, for this reason.
    #[n(1)]
    Failed(#[n(0)] String),
    /// A rank has begun with MPI.
    #[n(2)]
    Came(#[n(0)] u32),
    /// It has done with it.
    #[n(3)]
    Left(#[n(0)] u32),
    /// It gives up with this exit code, and all others shall.
    #[n(4)]
    Aborted(#[n(0)] u32, #[n(1)] i32),
    /// All ranks of this node wait for all others, with what they tell them.
    #[n(5)]
    Fence(#[n(0)] ByteVec),
    /// What has this rank of another node told, as the gang counts?
    #[n(6)]
    Find(#[n(0)] u64, #[n(1)] u32),
    /// The answer to [`ToServer::Find`].
    #[n(7)]
    Found(#[n(0)] u64, #[n(1)] Option<ByteVec>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_has_its_node() {
        let nodes = [("a", 2), ("b", 0), ("c", 1)].map(|(name, ranks)| (name.into(), ranks));
        let space =
            Space { name: "x".into(), nodes: nodes.into(), here: 2, directory: "/t".into() };
        assert_eq!(space.ranks(), 2..3);
        assert_eq!([0, 1, 2, 3].map(|rank| space.node_of(rank)), [Some(0), Some(0), Some(2), None]);
    }
}
