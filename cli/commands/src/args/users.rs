//! Arguments of `yard user`, which manages users, their roles and their credentials.

use super::QuotaArgs;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use yard_common::spec::time::DurationMs;

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List users
    Ls,
    /// Show a user's roles, Unix account, quotas and usage
    Show {
        /// User name [default: your own]
        user: Option<String>,
    },
    /// Create a user or a service account
    Add(UserArgs),
    /// Change a user's roles, Unix account or quotas; settings that you omit are kept
    Set {
        #[command(flatten)]
        user: UserArgs,
        #[command(flatten)]
        quotas: QuotaArgs,
    },
    /// Reject all of a user's requests, and hold their jobs; running attempts continue
    Disable {
        /// User name
        user: String,
    },
    /// Enable a disabled user again; their jobs stay held
    Enable {
        /// User name
        user: String,
    },
    /// Revoke all of a user's certificates and credentials; the user can log in with a new token
    Revoke {
        /// User name
        user: String,
        /// Revoke only the credential in this file, or in stdin with `-`
        #[arg(long, value_name = "FILE")]
        credential: Option<PathBuf>,
    },
    /// Print a single-use link with which an existing user sets up single sign-on
    Sso(SsoArgs),
    /// Print a single-use token for `yard login`
    Invite {
        /// User name
        user: String,
        /// Token lifetime; at most 1h
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        life: DurationMs,
    },
    /// Create a credential for a service account, such as a CI system, which needs no login
    Credential(CredentialArgs),
}

#[derive(Debug, Args)]
pub struct UserArgs {
    /// User name
    pub user: String,
    /// Unix account that runs the user's jobs
    #[arg(long, value_name = "LOGIN")]
    pub unix: Option<String>,
    /// Role in --workspace, or else in the whole cluster; `none` removes it [default for a new
    /// user: user]
    #[arg(long, value_enum)]
    pub role: Option<RoleName>,
    /// Workspace in which the role applies; repeatable [default: `default` for a new user with
    /// the role user; otherwise all workspaces]
    #[arg(long, value_delimiter = ',', value_parser = parse_workspace_name)]
    pub workspace: Vec<String>,
}

#[derive(Debug, Args)]
pub struct SsoArgs {
    /// User name
    pub user: String,
    /// Link the user now to the identity provider's account with this `sub` claim (an account id,
    /// not a user name)
    #[arg(long, value_name = "SUB", value_parser = NonEmptyStringValueParser::new())]
    pub subject: Option<String>,
    /// Issuer of --subject [default: that of the running portal]
    #[arg(long, value_name = "URL", requires = "subject")]
    pub issuer: Option<String>,
    /// Lifetime of the link; at most 1h
    #[arg(long, value_name = "DURATION", default_value = "1h", conflicts_with = "subject")]
    pub life: DurationMs,
    /// Replace the user's roles by those of their groups at each sign-in
    #[arg(long)]
    pub groups: bool,
    /// Unlink the user from the identity provider's account, and revoke any unused single-use URL
    #[arg(long, conflicts_with_all = ["groups", "subject", "life"])]
    pub off: bool,
}

/// Parses a workspace name. Rejects the empty name, which the API would read as "all workspaces".
fn parse_workspace_name(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("name a workspace, or omit --workspace for a role in all workspaces"),
        name => Ok(name.into()),
    }
}

/// A user's role in a workspace, or in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RoleName {
    /// Can view jobs and nodes
    Viewer,
    /// Can also submit jobs and change their own
    User,
    /// Can also change all jobs; if cluster-wide, also nodes, queues, pools and volumes
    Operator,
    /// Can also set secrets; if cluster-wide, has all permissions
    Admin,
    /// Has no role
    None,
}

#[derive(Debug, Args)]
pub struct CredentialArgs {
    /// User name
    pub user: String,
    /// Write the credential to this new file, with mode 0600 [default: print it]
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Lifetime of the credential, from 1m to 365d
    #[arg(long, value_name = "DURATION", default_value = "90d")]
    pub life: DurationMs,
    /// First revoke all of the user's credentials and certificates; --file may then exist
    #[arg(long)]
    pub rotate: bool,
}
