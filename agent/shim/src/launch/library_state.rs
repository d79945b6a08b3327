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
        let packages = self.virtual_env.as_ref().map_or(&[][..], |env| &env.packages);
        set_buffer_size(env, packages, self.launch.auto_resume_marker.is_some());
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

/// Sets the size of the flight recorder. PyTorch before 2.8 reads only the old name of this
/// setting, and later versions warn if it is set. The version is known from the `packages` that the
/// node has installed for the job, and in NVIDIA's and PyTorch's images. Otherwise the warning is
/// accepted only if the job `relies_on_recorder` to find the rank that hangs.
fn set_buffer_size(env: &mut Variables, packages: &[String], relies_on_recorder: bool) {
    let installed_version = packages.iter().find_map(|package| package.strip_prefix("torch-"));
    let version = installed_version.or(env.get("PYTORCH_VERSION").map(String::as_str));
    let version = version.and_then(|text| {
        let mut numbers = text.split('.').map(|number| number.parse::<u32>().ok());
        numbers.next()?.zip(numbers.next()?)
    });
    let names = ["TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE"];
    let is_old = version.map_or(relies_on_recorder, |version| version < (2, 8));
    if !names.iter().any(|name| env.contains_key(*name)) {
        set_default(env, &names[..=usize::from(is_old)], FLIGHT_RECORDER_ENTRY_COUNT);
    }
}

/// Sets each variable in `names` to `value`, unless any of these variables is already set.
fn set_default(env: &mut Variables, names: &[&str], value: &str) {
    if !names.iter().any(|name| env.contains_key(*name)) {
        env.extend(names.iter().map(|name| (name.to_string(), value.to_string())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_old_pytorch_gets_the_old_name_of_the_buffer_size() {
        for (version, is_old) in [("2.6.0a0+ecf3bae", true), ("2.10.0", false), ("", false)] {
            let mut env = Variables::from([("PYTORCH_VERSION".into(), version.into())]);
            set_buffer_size(&mut env, &[], false);
            assert!(env.contains_key("TORCH_FR_BUFFER_SIZE"));
            assert_eq!(env.contains_key("TORCH_NCCL_TRACE_BUFFER_SIZE"), is_old, "{version}");
        }
    }

    #[test]
    fn a_pytorch_from_pip_gets_the_old_name_if_it_may_need_it() {
        for (package, relies_on_recorder, gets_old_name) in [
            ("torch-2.6.0+cu124", false, true),
            ("torch-2.10.0", true, false),
            ("torchvision-0.21.0", false, false),
            ("torchvision-0.21.0", true, true),
        ] {
            let mut env = Variables::new();
            set_buffer_size(&mut env, &[package.into()], relies_on_recorder);
            assert_eq!(
                env.contains_key("TORCH_NCCL_TRACE_BUFFER_SIZE"),
                gets_old_name,
                "{package}"
            );
        }
    }
}
