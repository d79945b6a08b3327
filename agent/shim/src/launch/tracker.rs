//! Makes all attempts of a task log to the same run of an external experiment tracker, such as
//! MLflow or Weights & Biases.

use super::Sandbox;
use super::environment::Variables;
use yard_common::id::TaskIndex;
use yard_common::spec::metrics::Tracker;

/// A shell script that wraps a rank's command. MLflow chooses the id of a run itself, so rank 0
/// looks the id up first, with the job's own client and credentials. `$0` is the Python program
/// that does the lookup.
const MLFLOW_LOOKUP_SCRIPT: &str = r#"if [ "${YARD_RANK:-0}" = 0 ] && [ -z "$MLFLOW_RUN_ID" ]; then
  if id=$(python3 -c "$0"); then export MLFLOW_RUN_ID="$id"
  else echo "yard: tracker: cannot find the task's MLflow run; this attempt starts a new one" >&2
  fi
fi
exec "$@""#;

impl Sandbox {
    /// Sets the experiment tracker's variables. The job's own `env` overrides them.
    pub(super) fn set_experiment_tracker_variables(
        &self,
        task_index: TaskIndex,
        env: &mut Variables,
    ) {
        let Some(tracker) = &self.launch.tracker else { return };
        let assignment = &self.shim_input.assignment;
        let mut set_variable =
            |name: &str, value: &str| drop(env.insert(name.into(), value.into()));
        let job = assignment.job;
        let task_index = assignment.array_index(task_index);
        let run_id = format!("yard-{}-{job}-{task_index}", tracker.cluster);
        // The tasks of an array need distinct run names.
        let is_array = self.launch.logs.is_array;
        let run_name = if is_array {
            format!("{}-{job}-{task_index}", assignment.job_name)
        } else {
            format!("{}-{job}", assignment.job_name)
        };
        set_variable("YARD_RUN_ID", &run_id);
        set_variable("YARD_RUN_NAME", &run_name);
        if &*tracker.name == Tracker::Wandb.as_str() {
            set_variable("WANDB_RUN_ID", &run_id);
            set_variable("WANDB_NAME", &run_name);
            set_variable("WANDB_RESUME", "allow");
            if let Some(experiment) = &assignment.experiment {
                set_variable("WANDB_RUN_GROUP", experiment);
            }
        }
    }

    /// The arguments that precede a rank's command; empty unless the tracker is MLflow.
    pub(super) fn tracker_wrapper(&self) -> impl Iterator<Item = String> {
        let mlflow_tracker =
            self.launch.tracker.iter().filter(|tracker| &*tracker.name == Tracker::Mlflow.as_str());
        let lookup_program = include_str!("../prepare/mlflow_run.py");
        mlflow_tracker.flat_map(move |_| {
            ["/bin/sh", "-c", MLFLOW_LOOKUP_SCRIPT, lookup_program].map(String::from)
        })
    }
}
