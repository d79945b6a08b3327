//! The flags `--ssh` and `--ssh-arg` of `yard login`, whose order matters.

use clap::{ArgMatches, Args, Command, FromArgMatches};
use yard_sdk::ssh_tunnel::SshRoute;

/// Each `--ssh`, with the `--ssh-arg` flags that apply to it.
#[derive(Debug)]
pub struct SshTunnelArgs {
    pub routes: Vec<SshRoute>,
}

#[derive(Args)]
struct SshFlags {
    /// Reach the coordinators through this SSH host, as [USER@]HOST[:PORT]; repeat it for fallbacks
    #[arg(long, value_name = "DESTINATION")]
    ssh: Vec<String>,
    /// One argument of `ssh`, e.g. -oProxyJump=bastion, for the preceding --ssh, or else for all;
    /// repeatable
    #[arg(long, value_name = "ARG", requires = "ssh", allow_hyphen_values = true)]
    ssh_arg: Vec<String>,
}

impl Args for SshTunnelArgs {
    fn augment_args(command: Command) -> Command {
        SshFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        SshFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for SshTunnelArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<SshTunnelArgs, clap::Error> {
        let SshFlags { ssh: destinations, ssh_arg: arguments } =
            SshFlags::from_arg_matches(matches)?;
        let positions = |id: &str| matches.indices_of(id).into_iter().flatten();
        let to_route = |destination| SshRoute { destination, arguments: Vec::new() };
        let mut routes: Vec<SshRoute> = destinations.into_iter().map(to_route).collect();
        for (argument, argument_position) in arguments.iter().zip(positions("ssh_arg")) {
            let earlier_route_count =
                positions("ssh").filter(|position| *position < argument_position).count();
            // `None` if the argument precedes every `--ssh`, and so applies to all routes.
            let preceding_route = earlier_route_count.checked_sub(1);
            for (index, route) in routes.iter_mut().enumerate() {
                if preceding_route.is_none_or(|preceding_index| preceding_index == index) {
                    route.arguments.push(argument.clone());
                }
            }
        }
        Ok(SshTunnelArgs { routes })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = SshTunnelArgs::from_arg_matches(matches)?;
        Ok(())
    }
}
