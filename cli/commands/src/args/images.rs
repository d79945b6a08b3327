//! The arguments of `yard image`.

use clap::{ArgGroup, Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// List the images cached on nodes (by default, on all nodes that are up)
    Ls {
        #[command(flatten)]
        nodes: ImageNodeSelection,
    },
    /// Pull an image from a registry to nodes
    #[command(group = ImageNodeSelection::required_group())]
    Pull {
        /// Image reference, e.g. python:3.12
        image: String,
        #[command(flatten)]
        nodes: ImageNodeSelection,
    },
    /// Delete an image from nodes, with the layers that no other image uses
    #[command(group = ImageNodeSelection::required_group())]
    Rm {
        /// Image reference, or a prefix of the image's digest
        image: String,
        #[command(flatten)]
        nodes: ImageNodeSelection,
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
pub struct ImageNodeSelection {
    // Singular, because clap derives the flag `--node` from the field's name.
    /// Select these nodes, by name
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "pool")]
    pub node: Vec<String>,
    /// Select all nodes in this pool that are up
    #[arg(long)]
    pub pool: Option<String>,
}

impl ImageNodeSelection {
    /// Returns an argument group that requires `--node` or `--pool`. Commands that modify nodes use
    /// it, so that a forgotten flag does not select the whole cluster.
    fn required_group() -> ArgGroup {
        ArgGroup::new("nodes").args(["node", "pool"]).required(true)
    }
}
