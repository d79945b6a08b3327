//! The ranks and nodes that a PMIx server announces.

use minicbor::{Decode, Encode};

/// Who there is.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Space {
    /// What the ranks of all nodes have in common, and no others.
    #[n(0)]
    pub name: String,
    /// Names of the nodes, and how many ranks each has, in their order.
    #[n(1)]
    pub nodes: Vec<(String, u32)>,
    /// The position of this one.
    #[n(2)]
    pub here: u32,
    /// For temporary files of the ranks and of their server. It is made for them, and goes with
    /// them.
    #[n(3)]
    pub directory: String,
}

impl Space {
    /// Those of this node.
    pub fn ranks(&self) -> std::ops::Range<u32> {
        let count = |(_, ranks): &(String, u32)| *ranks;
        let before = self.nodes.iter().take(self.here as usize).map(count).sum();
        before..before + self.nodes.get(self.here as usize).map_or(0, count)
    }

    /// Where the server keeps its files.
    pub fn server_directory(&self) -> String {
        format!("{}/server", self.directory)
    }

    /// Where ranks do. They remove it whenever a program has ended.
    pub fn ranks_directory(&self) -> String {
        format!("{}/ranks", self.directory)
    }

    /// The node of a rank.
    pub fn node_of(&self, rank: u32) -> Option<u32> {
        let mut end = 0;
        let ends = self.nodes.iter().map(|(_, ranks)| {
            end += ranks;
            end
        });
        (0..).zip(ends).find(|(_, end)| rank < *end).map(|(node, _)| node)
    }
}
