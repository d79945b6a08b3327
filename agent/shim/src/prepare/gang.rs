//! Sets up how the ranks of a gang find each other: the hostfile and, if one launcher starts the
//! ranks of all nodes, a replacement for `ssh`.
//!
//! That replacement is a script that calls this node's shim, which forwards the command to the
//! target node's shim. So every process runs in its node's assignment, and no key or `sshd` is
//! needed. It is called as `SCRIPT HOST ARGUMENT...`, and a shell interprets the arguments.

use super::{Step, scripts};
use crate::launch::{GangNode, Sandbox};
use std::fs;
use yard_agent_base::prepare_error::PrepareError;
use yard_core::launch::Starts;

pub(super) struct Gang;

impl Step for Gang {
    fn name(&self) -> &'static str {
        "gang"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.check_interface()?;
        let open_mpi_line = |node: &GangNode| format!("{} slots={}\n", node.name, node.ranks);
        let names = ["YARD_HOSTFILE", "AZ_BATCHAI_MPI_HOST_FILE"];
        write_hosts(sandbox, "hostfile", names, open_mpi_line)?;
        let is_single_node = sandbox.orders.assignment.nodes.len() == 1;
        if sandbox.launch.starts == Starts::FirstRank && !is_single_node {
            let mpich_line = |node: &GangNode| format!("{}:{}\n", node.address, node.ranks);
            let names = ["HYDRA_HOST_FILE", "I_MPI_HYDRA_HOST_FILE"];
            write_hosts(sandbox, "hydra.hosts", names, mpich_line)?;
        }
        if let Some(socket) = sandbox.socket() {
            sandbox.set("YARD_SOCKET", socket.display());
        }
        if sandbox.launch.starts != Starts::Ranks {
            let path = sandbox.shim_dir.join("rsh");
            let text = remote_shell(&sandbox.own_program().to_string_lossy());
            scripts::write(&path, &text, 0o755, &sandbox.account)?;
            sandbox.set("YARD_RSH", path.display());
        }
        Ok(())
    }
}

/// Writes a hostfile with one line per node, and sets two variables to its path.
fn write_hosts(
    sandbox: &mut Sandbox,
    name: &str,
    variables: [&str; 2],
    line: impl Fn(&GangNode) -> String,
) -> Result<(), PrepareError> {
    let path = sandbox.shim_dir.join(name);
    let lines: String = sandbox.orders.assignment.nodes.iter().map(line).collect();
    let written = fs::write(&path, lines);
    written.map_err(|source| PrepareError::Scratch { path: path.clone(), source })?;
    variables.iter().for_each(|variable| sandbox.set(variable, path.display()));
    Ok(())
}

fn remote_shell(program: &str) -> String {
    let quoted = program.replace('\'', "'\\''");
    format!("#!/bin/sh\nexec '{quoted}' shim-dial \"$@\"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remote_shell_quotes_the_program_path() {
        assert_eq!(remote_shell("/a b/y'd"), "#!/bin/sh\nexec '/a b/y'\\''d' shim-dial \"$@\"\n");
    }
}
