//! The command line of `yard image`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum ImageVerb {
    /// List the images that nodes have
    Ls {
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Bring an image of a registry to nodes
    Pull {
        /// Its reference
        image: String,
        #[command(flatten)]
        nodes: ImageNodes,
    },
    /// Take an image from nodes, with the layers that no other one has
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
pub(crate) struct ImageNodes {
    /// The nodes
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', required = true)]
    pub(crate) node: Vec<String>,
}
