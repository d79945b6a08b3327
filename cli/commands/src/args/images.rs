//! The command line of `yard image`.

use clap::{ArgGroup, Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// List the images that nodes have; by itself, all nodes that are up
    Ls {
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Bring an image of a registry to nodes
    #[command(group = ImageNodes::are_named())]
    Pull {
        /// Its reference
        image: String,
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Take an image from nodes, with the layers that no other one has
    #[command(group = ImageNodes::are_named())]
    Rm {
        /// Its reference, or the beginning of its digest
        image: String,
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Set the login of a registry for all jobs: USER:PASSWORD on standard input, or as you type it
    Login {
        /// Its host, such as nvcr.io
        registry: String,
    },
    /// Remove the login of a registry
    Logout {
        /// Its host
        registry: String,
    },
    /// List the registries that have a login; nothing shows it
    Logins,
}

#[derive(Debug, Args)]
pub struct ImageNodes {
    /// The nodes
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "pool")]
    pub node: Vec<String>,
    /// All nodes of this pool that are up
    #[arg(long)]
    pub pool: Option<String>,
}

impl ImageNodes {
    /// For commands that change something: a forgotten flag must not mean the whole cluster.
    fn are_named() -> ArgGroup {
        ArgGroup::new("nodes").args(["node", "pool"]).required(true)
    }
}
