//! The variables that make NCCL's RAS status and PyTorch's flight recorder available to probes.

use super::environment::Variables;
use super::port::ReservedPort;
use super::sandbox::Sandbox;
use super::task::TaskContext;
use std::fs;
use yard_agent_base::library_state::{PIPE_PREFIX, dump_prefix};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{FLIGHT_RECORDER_DIR, NCCL_RAS_PORT_FILE};
use yard_agent_base::task_files::create_directories;

/// How many collectives the flight recorder keeps: the default of recent PyTorch versions.
const FLIGHT_RECORDER_ENTRY_COUNT: &str = "2000";

impl Sandbox {
    /// Creates the directory of the flight recorders, and reserves a port for NCCL's RAS server, if
    /// the job may use collectives.
    pub(crate) fn prepare_library_state(&mut self) -> Result<(), PrepareError> {
        if !self.may_use_collectives() {
            return Ok(());
        }
        let directory = self.shim_dir.join(FLIGHT_RECORDER_DIR);
        create_directories(&directory, 0o700)?;
        self.account.chown(&directory)?;
        self.nccl_ras_port = ReservedPort::reserve();
        let Some(port) = &self.nccl_ras_port else { return Ok(()) };
        let path = self.shim_dir.join(NCCL_RAS_PORT_FILE);
        fs::write(&path, port.number.to_string())
            .map_err(|source| PrepareError::FileAccess { path, source })
    }

    /// Configures the flight recorder and the RAS server. Some settings have several variable
    /// names. A setting is left alone if the job has set any of its variables.
    pub(super) fn add_library_state_variables(&self, context: &TaskContext, env: &mut Variables) {
        // `prepare_library_state` creates the directory before it reserves the port, so the
        // directory exists if there is a port.
        let Some(port) = &self.nccl_ras_port else { return };
        let directory = self.shim_dir.join(FLIGHT_RECORDER_DIR);
        let path_of = |name: &str| directory.join(name).display().to_string();
        // Set only the new name of this setting, since PyTorch warns whenever the old name is set.
        if !env.contains_key("TORCH_NCCL_TRACE_BUFFER_SIZE") {
            set_default(env, &["TORCH_FR_BUFFER_SIZE"], FLIGHT_RECORDER_ENTRY_COUNT);
        }
        let dump_path = path_of(&dump_prefix(context.task, context.attempt));
        set_default(
            env,
            &["TORCH_FR_DUMP_TEMP_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE"],
            &dump_path,
        );
        // The agent requests a dump of the flight recorder through a named pipe. PyTorch aborts if
        // it cannot create that pipe, as in a container that the job starts itself. To limit this
        // risk, only jobs with `auto_resume` get a pipe.
        if self.launch.auto_resume_marker.is_some() {
            set_default(env, &["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"], &path_of(PIPE_PREFIX));
        }
        set_default(env, &["TORCH_NCCL_DUMP_ON_TIMEOUT"], "1");
        set_default(env, &["NCCL_RAS_ADDR"], &format!("127.0.0.1:{}", port.number));
    }

    /// Whether the job may use collectives. Even a single rank may, if it has several GPUs: it can
    /// start a process for each, as `torchrun` does.
    fn may_use_collectives(&self) -> bool {
        let assignment = &self.shim_input.assignment;
        assignment.world_size() > 1 || assignment.gpus.len() > 1
    }
}

/// Sets each variable in `names` to `value`, unless any of these variables is already set.
fn set_default(env: &mut Variables, names: &[&str], value: &str) {
    if !names.iter().any(|name| env.contains_key(*name)) {
        env.extend(names.iter().map(|name| (name.to_string(), value.to_string())));
    }
}
