//! Runs the hidden sub-programs of the `yard` executable.

use crate::{connection_check, session};
use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::{helper, secret_files, tree};
use yard_agent_data::{code, inputs, outputs, packages, path_checks};
use yard_agent_images as images;
use yard_agent_shim::{checkpoints, log_export, metric_reader, network_check, pmix, shim};
use yard_agent_volumes::mounts;

/// Runs the sub-program with this name and returns its exit code, or `None` if the command line is
/// not that of a sub-program.
///
/// Call it before any thread is started: a shim must be single-threaded.
pub fn run_subprogram(name: &OsStr, args: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let arguments: Vec<OsString> = std::iter::once(name.into()).chain(args).collect();
    if let Some(subprogram) = Subprogram::parse(&arguments) {
        return Some(run(subprogram));
    }
    let args = arguments.into_iter().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    Some(match name.to_str()? {
        // Running jobs start these four from the installed program, so they must not change.
        "connection-check" => connection_check::main(),
        "run-batches" => helper::batch::main(args),
        // Replaces `ssh`: runs a program on another node of the gang.
        "shim-dial" => helper::call::dial(args),
        yard_steps::RELAY_SUBPROGRAM => yard_steps::client::relay_main(),
        // The sampler's crate starts it, and does not depend on `yard-agent-base`.
        yard_agent_stacks::SUBPROGRAM => yard_agent_stacks::main(),
        _ => return None,
    })
}

fn run(subprogram: Subprogram) -> ExitCode {
    match subprogram {
        Subprogram::BindVolumes => mounts::bind_main(),
        Subprogram::CheckPath { account, must_be_mounted, search_path, path } => {
            path_checks::main(&account, must_be_mounted, &search_path, &path)
        }
        Subprogram::CheckpointArchive { account } => checkpoints::program::main(&account),
        Subprogram::ChooseCheckpoint => checkpoints::resume_main(),
        Subprogram::CollectOutputs { shim_dir, destination } => {
            outputs::collect_main(&shim_dir, destination)
        }
        Subprogram::CopyInputs => inputs::copy_main(),
        Subprogram::CopyPublicInputs => inputs::copy_public_main(),
        Subprogram::CreateLogDirectory { directory, subdirectory, node } => {
            log_export::create_subdirectory(&directory, &subdirectory, &node)
        }
        Subprogram::FileAccess => session::file_access_main(),
        Subprogram::FindInputs => inputs::find_main(),
        Subprogram::FlushResults { account, paths } => outputs::flush_main(&account, &paths),
        Subprogram::FollowMetrics => metric_reader::follow_main(),
        Subprogram::HoldUserNamespace => images::root::run_user_namespace_child(),
        Subprogram::ImageReader { cgroups } => images::reader_main(&cgroups),
        Subprogram::ImageRoot { request_file } => images::root_main(&request_file),
        Subprogram::KeepStacks => shim::failure_stacks::main(),
        Subprogram::MountVolume { time_limit_s } => mounts::volume_main(time_limit_s),
        Subprogram::MpiWatch { kind, library } => shim::mpi_watch_main(kind, library),
        Subprogram::NetworkCheck { node_rank, table } => network_check::main(node_rank, &table),
        Subprogram::Pack { account, directory } => code::pack_main(&account, directory),
        Subprogram::PmixServer { library } => pmix::main(&library),
        Subprogram::PrefetchPackages { directory } => shim::prefetch_packages_main(&directory),
        Subprogram::PythonCopy { environment, files } => {
            packages::python_copy_main(&environment, &files)
        }
        Subprogram::PythonPackages => packages::python_packages_main(),
        Subprogram::RestoreSnapshot { shim_dir, account } => {
            checkpoints::program::restore_snapshot(&shim_dir, account)
        }
        Subprogram::SaveMetricBaseline => metric_reader::baseline_main(),
        Subprogram::SecretFiles { directory, names } => {
            secret_files::write_files_main(&directory, &names)
        }
        Subprogram::Shim { cgroups } => shim::main(cgroups),
        Subprogram::Sweep { trash } => tree::sweeper_main(&trash),
        Subprogram::Unpack { directory } => code::unpack_main(&directory),
        Subprogram::WatchCheckpoints => checkpoints::watch_main(),
        Subprogram::WriteLogs => log_export::run_writer(),
    }
}
