//! The hidden sub-programs of the `yard` executable. The agent, its shims and MPI launchers run
//! them. Running shims and stored shim inputs refer to the sub-programs by name, so the names must
//! not change; a comment explains each unclear one.

use crate::{connection_check, session};
use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use yard_agent_base::{helper, secret_files, tree};
use yard_agent_data::{code, inputs, outputs, packages, path_checks};
use yard_agent_images as images;
use yard_agent_shim::{checkpoints, log_export, metric_reader, network_check, pmix, shim};
use yard_agent_volumes::mounts;

/// Runs the sub-program with this name and returns its exit code, or `None` if no sub-program has
/// this name.
///
/// Call it before any thread is started: a shim must be single-threaded.
pub fn run_subprogram(name: &OsStr, args: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    // The shim's arguments are paths, which need not be UTF-8.
    if name == "shim" {
        return Some(shim::main(args));
    }
    let args = args.map(|arg| arg.to_string_lossy().into_owned());
    Some(match name.to_str()? {
        "bind-volumes" => mounts::bind_main(),
        "checkpoint-archive" => checkpoints::managed::main(args),
        "checkpoint-files" => checkpoints::main(args),
        "collect-outputs" => outputs::collect_main(args),
        "connection-check" => connection_check::main(),
        "copy-inputs" => inputs::copy_main(),
        "copy-public-inputs" => inputs::copy_public_main(),
        // Writes exported logs to a user's directory.
        "deliver" => log_export::main(args),
        "file-access" => session::file_access_main(),
        "find-inputs" => inputs::find_main(),
        "flush-results" => outputs::flush_main(args),
        "image-reader" => images::reader_main(args),
        "image-root" => images::root_main(args),
        shim::failure_stacks::SUBPROGRAM => shim::failure_stacks::main(args),
        // Runs path checks.
        "look" => path_checks::main(args),
        "mount-volume" => mounts::volume_main(args),
        "mpi-watch" => shim::mpi_watch_main(args),
        "network-check" => network_check::main(args),
        // Prints the archive of a directory.
        "pack" => code::pack_main(args),
        "pmix-server" => pmix::main(args),
        "prefetch-packages" => shim::prefetch_packages_main(args),
        "python-packages" => packages::python_packages_main(),
        "read-metrics" => metric_reader::main(args),
        "run-batches" => helper::batch::main(args),
        yard_agent_stacks::SUBPROGRAM => yard_agent_stacks::main(),
        "secret-files" => secret_files::write_files_main(args),
        // Replaces `ssh`: runs a program on another node of the gang.
        "shim-dial" => helper::call::dial(args),
        yard_steps::RELAY_SUBPROGRAM => yard_steps::client::relay_main(),
        // Deletes directory trees.
        "sweep" => tree::sweeper_main(args),
        "unpack" => code::unpack_main(args),
        _ => return None,
    })
}
