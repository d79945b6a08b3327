//! The arguments of `notebook` and `ssh`.

use super::FieldFlags;
use clap::Args;

#[derive(Debug, Args)]
pub struct NotebookArgs {
    /// Reconnect to this notebook job instead of submitting one
    #[arg(value_name = "JOB", conflicts_with_all = ["FieldFlags", "set"])]
    pub job: Option<String>,
    /// Local port [default: a free one]
    #[arg(long)]
    pub port: Option<u16>,
    /// Only print the URL
    #[arg(long)]
    pub no_browser: bool,
    /// Set any job file field, e.g. resources.memory=64GiB; repeatable
    #[arg(long, value_name = "FIELD=VALUE")]
    pub set: Vec<String>,
    #[command(flatten)]
    pub fields: FieldFlags,
}

#[derive(Debug, Args)]
pub struct SshArgs {
    /// Running job or array task, e.g. 812, last or '812[3]'; the suffix .yard is ignored
    #[arg(value_name = "JOB", required_unless_present = "config")]
    pub job: Option<String>,
    /// Rank whose node and environment the session gets
    #[arg(long, default_value_t = 0)]
    pub rank: u32,
    /// User that ssh logs in as, so that a wrong one gets a clear error
    #[arg(long, value_name = "USER")]
    pub login: Option<String>,
    /// Print the lines for ~/.ssh/config that make `ssh JOB.yard` work
    #[arg(long, conflicts_with = "job")]
    pub config: bool,
}
