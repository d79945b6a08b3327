//! Sets up how the ranks of a gang find each other. Checks the job's network interface, sets
//! `YARD_SOCKET`, and writes the hostfiles. If one launcher starts the ranks of all nodes, also
//! writes a replacement for `ssh`.
//!
//! That replacement is a script that calls this node's shim, which forwards the command to the
//! target node's shim. So every process runs in its node's assignment, and no key or `sshd` is
//! needed. The script is called as `SCRIPT HOST ARGUMENT...`, and a shell interprets the arguments,
//! as with `ssh`.

use super::{Step, scripts};
use crate::launch::{GangNode, Sandbox};
use std::fs;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::STEP_SOCKET;
use yard_common::spec::shell_quote;
use yard_core::launch::StartMode;

pub(super) struct SetUpGangFiles;

impl Step for SetUpGangFiles {
    fn name(&self) -> &'static str {
        "gang"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.check_network_interface()?;
        let open_mpi_line = |node: &GangNode| format!("{} slots={}\n", node.name, node.rank_count);
        let variables = ["YARD_HOSTFILE", "AZ_BATCHAI_MPI_HOST_FILE"];
        write_hostfile(sandbox, "hostfile", variables, open_mpi_line)?;
        let is_single_node = sandbox.shim_input.assignment.nodes.len() == 1;
        // In this mode the first rank starts all other processes, as `mpirun` does.
        if sandbox.launch.start_mode == StartMode::FirstRank && !is_single_node {
            let mpich_line = |node: &GangNode| format!("{}:{}\n", node.address, node.rank_count);
            let variables = ["HYDRA_HOST_FILE", "I_MPI_HYDRA_HOST_FILE"];
            write_hostfile(sandbox, "hydra.hosts", variables, mpich_line)?;
        }
        if let Some(socket) = sandbox.job_socket_path() {
            sandbox.set_variable("YARD_SOCKET", socket.display());
        }
        if sandbox.launch.has_steps() {
            let socket = sandbox.shim_dir.join(STEP_SOCKET);
            sandbox.set_variable(yard_steps::SOCKET_VARIABLE, socket.display());
        }
        if sandbox.launch.start_mode != StartMode::Ranks {
            let path = sandbox.shim_dir.join("rsh");
            let script = remote_shell_script(&sandbox.yard_program_path().to_string_lossy());
            scripts::write_executable(&path, &script, 0o755, &sandbox.account)?;
            sandbox.set_variable("YARD_RSH", path.display());
        }
        Ok(())
    }
}

/// Writes a hostfile with one line per node, and sets two variables to its path.
fn write_hostfile(
    sandbox: &mut Sandbox,
    file_name: &str,
    variables: [&str; 2],
    format_line: impl Fn(&GangNode) -> String,
) -> Result<(), PrepareError> {
    let path = sandbox.shim_dir.join(file_name);
    let lines: String = sandbox.shim_input.assignment.nodes.iter().map(format_line).collect();
    let write_result = fs::write(&path, lines);
    write_result.map_err(|source| PrepareError::FileAccess { path: path.clone(), source })?;
    variables.iter().for_each(|variable| sandbox.set_variable(variable, path.display()));
    Ok(())
}

/// The text of the script that replaces `ssh`. `program` is the path of `yard`, whose internal
/// subcommand `shim-dial` passes the command to this node's shim.
fn remote_shell_script(program: &str) -> String {
    format!("#!/bin/sh\nexec {} shim-dial \"$@\"\n", shell_quote(program))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remote_shell_quotes_the_program_path() {
        assert_eq!(
            remote_shell_script("/a b/y'd"),
            "#!/bin/sh\nexec '/a b/y'\\''d' shim-dial \"$@\"\n"
        );
    }
}
