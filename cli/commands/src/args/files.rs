//! Verbs about files of jobs and volumes.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum FilesVerb {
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
pub(crate) struct FilesArgs {
    /// JOB:PATH, or mount:VOLUME/PATH. Paths of a job begin with the name of an output, `code`,
    /// `logs` or `scratch`
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub(crate) place: Vec<String>,
    #[command(flatten)]
    pub(crate) spot: FilesSpot,
}

#[derive(Debug, Args)]
pub(crate) struct FilesGetArgs {
    /// JOB:PATH, or mount:VOLUME/PATH; then where it goes [default: its own name, here]
    #[arg(value_names = ["PLACE", "TO"], required = true, num_args = 1..=3)]
    pub(crate) words: Vec<String>,
    /// Write one directory for each node that has files, instead of one merged tree
    #[arg(long)]
    pub(crate) per_node: bool,
    #[command(flatten)]
    pub(crate) spot: FilesSpot,
}

#[derive(Debug, Args)]
pub(crate) struct FilesPutArgs {
    /// A file or directory of this machine
    #[arg(value_name = "LOCAL")]
    pub(crate) from: PathBuf,
    /// JOB:PATH of a job that runs, or mount:VOLUME/PATH
    #[arg(value_name = "PLACE")]
    pub(crate) to: String,
    #[command(flatten)]
    pub(crate) spot: FilesSpot,
}

#[derive(Debug, Args)]
pub(crate) struct FilesCatArgs {
    /// JOB:PATH, or mount:VOLUME/PATH
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub(crate) place: Vec<String>,
    /// The first byte
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    pub(crate) offset: u64,
    /// At most so many bytes
    #[arg(long, value_name = "BYTES")]
    pub(crate) len: Option<u64>,
    #[command(flatten)]
    pub(crate) spot: FilesSpot,
}

#[derive(Debug, Args)]
pub(crate) struct FilesFollowArgs {
    /// JOB:PATH, or mount:VOLUME/PATH
    #[arg(value_name = "PLACE", required = true, num_args = 1..=2)]
    pub(crate) place: Vec<String>,
    /// Begin with so many of its last lines
    #[arg(long, value_name = "LINES", default_value_t = 10)]
    pub(crate) tail: usize,
    #[command(flatten)]
    pub(crate) spot: FilesSpot,
}

/// Of which attempt, and on which machine.
#[derive(Debug, Default, Args)]
pub(crate) struct FilesSpot {
    /// Of this attempt [default: the last]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) attempt: Option<u32>,
    /// Only this node [default: all nodes of the attempt; for put and follow, the first one]
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// The workspace of the volume
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) workspace: String,
}
