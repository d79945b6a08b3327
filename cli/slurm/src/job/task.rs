//! Starts a task for which the step's own settings do not suffice: a node gives all tasks of a step
//! one command and the same CPUs, and always sets `CUDA_VISIBLE_DEVICES`. The task's command then
//! replaces this process.

use super::affinity::TaskBinding;
use crate::failure::Failure;
use crate::syntax::cpu_binding::CpuBinding;
use serde::{Deserialize, Serialize};
use std::os::unix::process::CommandExt;
use std::process::Command;
use yard_steps::client::Launch;
use yard_steps::protocol::{Grant, JobInfo};

/// The action of the sub-program that calls [`exec`].
pub(super) const ACTION: &str = "task";
/// Set in every job's `env`. Without it, the `srun` of a 0.26.0 agent does not bind tasks.
pub(crate) const SUPPORT_VARIABLE: &str = "BATCH_HAS_TASK_ACTION";
/// The variable with a [`TaskStart`], as JSON. The task does not get it.
const START_VARIABLE: &str = "BATCH_TASK_START";
const GPUS_VARIABLE: &str = "CUDA_VISIBLE_DEVICES";
/// NVIDIA's driver has an entry here for each GPU of the machine.
const DRIVER_GPUS_DIRECTORY: &str = "/proc/driver/nvidia/gpus";

/// The settings of a step that need the action.
#[derive(Debug)]
pub(crate) struct TaskSettings {
    /// Empty, or the command of each task.
    pub(crate) commands: Vec<Vec<String>>,
    /// Removes `CUDA_VISIBLE_DEVICES` if it hides no GPU.
    pub(crate) unsets_gpu_list: bool,
    pub(crate) cpu_binding: Option<CpuBinding>,
}

#[derive(Debug, Serialize, Deserialize)]
struct TaskStart {
    /// `None` for the step's command.
    command: Option<Vec<String>>,
    unsets_gpu_list: bool,
    binding: Option<TaskBinding>,
}

/// Makes the tasks of a step start through [`exec`], if that is needed.
pub(crate) fn wrap(launch: &mut Launch, settings: TaskSettings, job: &JobInfo, grant: &Grant) {
    let TaskSettings { commands, unsets_gpu_list, cpu_binding } = settings;
    if commands.is_empty() && !unsets_gpu_list && cpu_binding.is_none() {
        return;
    }
    for (task, rank) in launch.ranks.iter_mut().enumerate() {
        let binding = cpu_binding.clone().map(|binding| TaskBinding {
            binding,
            local_rank: rank.local_rank,
            task_count: grant.shares[rank.position].rank_count,
            job_cpu_count: job.capacity.cpus,
        });
        let start = TaskStart { command: commands.get(task).cloned(), unsets_gpu_list, binding };
        let json = serde_json::to_string(&start).expect("a struct has only string keys");
        rank.variables.insert(START_VARIABLE.into(), json);
    }
    // The step's command remains in the arguments, by which a node chooses the PMIx library.
    let prefix = ["yard", super::SUBPROGRAM, ACTION].map(String::from);
    launch.arguments = [&prefix[..], &launch.arguments].concat();
    launch.program_aliases.push("yard".into());
}

/// Replaces this process with the task's command. Returns only if that cannot start, with `errno`
/// as the exit code, as in Slurm.
pub(super) fn exec(step_command: &[String]) -> Result<u8, Failure> {
    let invalid = || Failure::error(format!("{START_VARIABLE} is not valid; use srun"));
    let json = std::env::var(START_VARIABLE).map_err(|_| invalid())?;
    let start: TaskStart = serde_json::from_str(&json).map_err(|_| invalid())?;
    let (program, arguments) =
        start.command.as_deref().unwrap_or(step_command).split_first().ok_or_else(invalid)?;
    let mut command = Command::new(program);
    command.args(arguments).env_remove(START_VARIABLE);
    if start.unsets_gpu_list {
        let gpu_count = std::fs::read_dir(DRIVER_GPUS_DIRECTORY).map_or(0, Iterator::count);
        if std::env::var(GPUS_VARIABLE).is_ok_and(|list| lists_all_gpus(&list, gpu_count)) {
            command.env_remove(GPUS_VARIABLE);
        }
    }
    if let Some(task) = start.binding
        && task.apply()
    {
        command.envs(task.binding.variables());
    }
    Ok(super::batch::report_exec_error(program, &command.exec()))
}

/// Whether the list selects all GPUs of the machine, in order. It does not if the node has excluded
/// a GPU, which the task must then not see.
fn lists_all_gpus(list: &str, gpu_count: usize) -> bool {
    list.split(',').count() >= gpu_count
        && list.split(',').enumerate().all(|(index, name)| name == index.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_hides_a_gpu_is_kept() {
        assert!(lists_all_gpus("0,1,2", 3));
        for list in ["0,1", "0,2,3", "GPU-a,GPU-b,GPU-c", ""] {
            assert!(!lists_all_gpus(list, 3), "{list}");
        }
    }
}
