//! Arguments of `yard data`, which manages named data.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum DataCommand {
    /// Upload a directory or a file, or name a job's output, as the next version of a name; sends
    /// only what has changed, and resumes if interrupted
    Put {
        /// Name of the data
        name: String,
        /// Local directory or file, or else JOB:OUTPUT
        source: PathBuf,
        #[command(flatten)]
        scope: DataScopeArgs,
    },
    /// Download a version, by default the newest; resumes if interrupted
    Get {
        /// Name, optionally with a version and a path in it
        #[arg(value_name = "NAME[@VERSION][/PATH]")]
        data: String,
        /// Local destination [default: the same name in the current directory]
        to: Option<PathBuf>,
        #[command(flatten)]
        scope: DataScopeArgs,
    },
    /// List the newest version of each name
    Ls {
        /// List only this workspace [default: all that you can read]
        #[arg(long, value_name = "NAME")]
        workspace: Option<String>,
    },
    /// List the versions of a name, and where each came from
    Show {
        /// Name, optionally with a version
        #[arg(value_name = "NAME[@VERSION]")]
        data: String,
        #[command(flatten)]
        scope: DataScopeArgs,
    },
    /// Delete one version of a name, or all of them
    Rm {
        /// Name, optionally with a version
        #[arg(value_name = "NAME[@VERSION]")]
        data: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: DataScopeArgs,
    },
    /// Show your storage quota, and the outputs and named data that count toward it
    Usage {
        /// Show another user's storage; for administrators [default: you]
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
}

/// Selects the workspace of named data.
#[derive(Debug, Args)]
pub struct DataScopeArgs {
    /// Workspace of the data [default: default, or your only workspace]
    #[arg(long, value_name = "NAME")]
    pub workspace: Option<String>,
}
