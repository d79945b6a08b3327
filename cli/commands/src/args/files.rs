//! Commands about files of jobs and volumes.

use clap::{Args, Subcommand};
use std::path::PathBuf;
use yard_sdk::files::FileScope;

#[derive(Debug, Subcommand)]
pub enum FilesCommand {
    /// List a directory
    Ls(FilesArgs),
    /// Download a file or a directory from all nodes and tasks; resumes an interrupted download
    ///
    /// Examples: yard files get last:model; yard files get '812[0-5]:run' trials; yard files get
    /// 812:code
    Get(FilesGetArgs),
    /// Upload a file or a directory; resumes an interrupted upload
    Put(FilesPutArgs),
    /// Print a file
    Cat(FilesCatArgs),
    /// Print the end of a file and what is appended, over all attempts of the job
    Follow(FilesFollowArgs),
}

#[derive(Debug, Args)]
pub struct FilesArgs {
    /// JOB:PATH, or mount:VOLUME/PATH. Paths of a job begin with the name of an output, `code`,
    /// `logs` or `scratch`
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub place: Vec<String>,
    #[command(flatten)]
    pub spot: FilesSpot,
}

#[derive(Debug, Args)]
pub struct FilesGetArgs {
    /// JOB:PATH, or mount:VOLUME/PATH; then where it goes [default: its own name, here]
    #[arg(value_names = ["PLACE", "TO"], required = true, num_args = 1..=3)]
    pub words: Vec<String>,
    /// Write one directory for each node that has files, instead of one merged tree
    #[arg(long)]
    pub per_node: bool,
    #[command(flatten)]
    pub spot: FilesSpot,
}

#[derive(Debug, Args)]
pub struct FilesPutArgs {
    /// A file or directory of this machine
    #[arg(value_name = "LOCAL")]
    pub from: PathBuf,
    /// JOB:PATH of a job that runs, or mount:VOLUME/PATH
    #[arg(value_name = "PLACE")]
    pub to: String,
    #[command(flatten)]
    pub spot: FilesSpot,
}

#[derive(Debug, Args)]
pub struct FilesCatArgs {
    /// JOB:PATH, or mount:VOLUME/PATH
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub place: Vec<String>,
    /// The first byte
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    pub offset: u64,
    /// At most so many bytes
    #[arg(long, value_name = "BYTES")]
    pub len: Option<u64>,
    #[command(flatten)]
    pub spot: FilesSpot,
}

#[derive(Debug, Args)]
pub struct FilesFollowArgs {
    /// JOB:PATH, or mount:VOLUME/PATH
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub place: Vec<String>,
    /// Begin with so many of its last lines
    #[arg(long, value_name = "LINES", default_value_t = 10)]
    pub tail: usize,
    #[command(flatten)]
    pub spot: FilesSpot,
}

/// Of which attempt, and on which machine.
#[derive(Debug, Default, Args)]
pub struct FilesSpot {
    /// Of this attempt [default: the last]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// Only this node [default: all nodes of the attempt; for put and follow, the first one]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// The workspace of the volume
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub workspace: String,
}

impl FilesSpot {
    /// The same as the SDK takes it.
    pub(crate) fn scope(&self) -> FileScope {
        FileScope {
            attempt: self.attempt,
            node: self.node.clone(),
            workspace: self.workspace.clone(),
        }
    }
}
