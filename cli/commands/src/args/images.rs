//! The arguments of `yard image`.

use clap::{ArgGroup, Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// List the images cached on nodes (by default, on all nodes that are up)
    Ls {
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Pull an image from a registry to nodes
    #[command(group = ImageNodes::are_named())]
    Pull {
        /// Image reference, e.g. python:3.12
        image: String,
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Delete an image from nodes, with the layers that no other image uses
    #[command(group = ImageNodes::are_named())]
    Rm {
        /// Image reference, or a prefix of the image's digest
        image: String,
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Store registry credentials for all jobs; reads USER:PASSWORD from stdin or a prompt
    Login {
        /// Registry host, e.g. nvcr.io
        registry: String,
    },
    /// Delete the stored credentials for a registry
    Logout {
        /// Registry host, e.g. nvcr.io
        registry: String,
    },
    /// List the registries that have stored credentials, without showing the credentials
    Logins,
}

#[derive(Debug, Args)]
pub struct ImageNodes {
    /// Select these nodes, by name
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "pool")]
    pub node: Vec<String>,
    /// Select all nodes in this pool that are up
    #[arg(long)]
    pub pool: Option<String>,
}

impl ImageNodes {
    /// Returns an argument group that requires `--node` or `--pool`. Commands that modify nodes use
    /// it, so that a forgotten flag does not select the whole cluster.
    fn are_named() -> ArgGroup {
        ArgGroup::new("nodes").args(["node", "pool"]).required(true)
    }
}
