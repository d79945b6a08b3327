//! The nodes and ranks that a PMIx server registers with the library.

use minicbor::{Decode, Encode};

/// A PMIx namespace: the nodes and ranks of one gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PmixNamespace {
    /// The namespace's name, which is the same on all nodes and unique to the gang.
    #[n(0)]
    pub name: String,
    /// Each node's name and rank count. Ranks are numbered consecutively, in the order of this
    /// list.
    #[n(1)]
    pub nodes: Vec<(String, u32)>,
    /// The index of this node in `nodes`.
    #[n(2)]
    pub node_index: u32,
    /// The directory for temporary files of the ranks and the server. It is created before they
    /// start, and removed after they exit.
    #[n(3)]
    pub directory: String,
}

impl PmixNamespace {
    /// The global numbers of the ranks that run on this node.
    pub fn ranks_on_this_node(&self) -> std::ops::Range<u32> {
        let rank_count_of = |(_, rank_count): &(String, u32)| *rank_count;
        let first_rank = self.nodes.iter().take(self.node_index as usize).map(rank_count_of).sum();
        first_rank..first_rank + self.nodes.get(self.node_index as usize).map_or(0, rank_count_of)
    }

    /// Where the server keeps its files.
    pub fn server_directory(&self) -> String {
        format!("{}/server", self.directory)
    }

    /// Where the ranks keep their files. They remove this directory whenever an MPI program exits.
    pub fn ranks_directory(&self) -> String {
        format!("{}/ranks", self.directory)
    }

    /// The index of the node that runs a rank.
    pub fn node_index_of(&self, rank: u32) -> Option<u32> {
        let mut end_rank = 0;
        let end_ranks = self.nodes.iter().map(|(_, rank_count)| {
            end_rank += rank_count;
            end_rank
        });
        (0..)
            .zip(end_ranks)
            .find(|(_, end_rank)| rank < *end_rank)
            .map(|(node_index, _)| node_index)
    }
}
