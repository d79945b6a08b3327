//! Arguments of `yard files`, which accesses the files of jobs and volumes.
//!
//! The help calls a remote path a *place*. It is one argument, `JOB:PATH` or `mount:VOLUME/PATH`,
//! or the two arguments `JOB PATH`.

use clap::{Args, Subcommand};
use std::path::PathBuf;
use yard_sdk::files::FileScope;

#[derive(Debug, Subcommand)]
pub enum FilesCommand {
    /// List a directory of a job or volume, merged from all nodes
    Ls(FilesLsArgs),
    /// Download a file or directory from all nodes and tasks; resumes if interrupted
    Get(FilesGetArgs),
    /// Upload a file or directory to a running job or a volume; resumes if interrupted
    Put(FilesPutArgs),
    /// Print a file of a job or volume
    Cat(FilesCatArgs),
    /// Print the end of a file and follow it across attempts, like `tail -F`
    Follow(FilesFollowArgs),
}

#[derive(Debug, Args)]
pub struct FilesLsArgs {
    /// Remote path, as JOB:PATH or mount:VOLUME/PATH. A job's paths start with an output name,
    /// `code`, `logs` or `scratch`
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub remote_path: Vec<String>,
    #[command(flatten)]
    pub scope: FileScopeArgs,
}

#[derive(Debug, Args)]
pub struct FilesGetArgs {
    /// Remote path, as JOB:PATH or mount:VOLUME/PATH, then the local destination [default: the same
    /// name in the current directory]
    #[arg(value_names = ["PLACE", "TO"], required = true, num_args = 1..=3)]
    pub paths: Vec<String>,
    /// Write one directory per node instead of one merged tree
    #[arg(long)]
    pub per_node: bool,
    #[command(flatten)]
    pub scope: FileScopeArgs,
}

#[derive(Debug, Args)]
pub struct FilesPutArgs {
    /// Local file or directory to upload
    #[arg(value_name = "LOCAL")]
    pub from: PathBuf,
    /// Destination, as JOB:PATH of a running job or mount:VOLUME/PATH
    #[arg(value_name = "PLACE")]
    pub to: String,
    #[command(flatten)]
    pub scope: FileScopeArgs,
}

#[derive(Debug, Args)]
pub struct FilesCatArgs {
    /// Remote path, as JOB:PATH or mount:VOLUME/PATH. A job's paths start with an output name,
    /// `code`, `logs` or `scratch`
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub remote_path: Vec<String>,
    /// Byte offset to start at
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    pub offset: u64,
    /// Maximum number of bytes to print [default: to the end of the file]
    #[arg(long, value_name = "BYTES")]
    pub len: Option<u64>,
    #[command(flatten)]
    pub scope: FileScopeArgs,
}

#[derive(Debug, Args)]
pub struct FilesFollowArgs {
    /// Remote path, as JOB:PATH or mount:VOLUME/PATH. A job's paths start with an output name,
    /// `code`, `logs` or `scratch`
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub remote_path: Vec<String>,
    /// Number of existing lines to print first
    #[arg(long, value_name = "LINES", default_value_t = 10)]
    pub tail: usize,
    #[command(flatten)]
    pub scope: FileScopeArgs,
}

/// Selects the attempt, node and workspace of a remote path.
#[derive(Debug, Default, Args)]
pub struct FileScopeArgs {
    /// Attempt whose files to use [default: the latest]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// Use only this node [default: all nodes of the attempt; for put and follow, the first]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Workspace of the volume, for mount: paths [default: default, or your only workspace]
    #[arg(long, value_name = "NAME")]
    pub workspace: Option<String>,
}

impl FileScopeArgs {
    /// Converts the flags to the SDK's [`FileScope`].
    pub(crate) fn to_file_scope(&self) -> FileScope {
        FileScope {
            attempt: self.attempt,
            node: self.node.clone(),
            workspace: self.workspace.clone().unwrap_or_default(),
        }
    }
}
