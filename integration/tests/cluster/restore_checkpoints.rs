//! After a cluster is restored from a backup, the training jobs that were running resume from their
//! newest checkpoints.

use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use std::fs;

/// A job that saves a checkpoint whenever the test changes the file `step` in `$CONTROL_DIR`, and
/// keeps only the newest. A checkpoint's file name does not reveal its step.
///
/// The job reports to the test through two kinds of files in that directory:
///
/// - `JOB-TASK-began-RANK` holds the number of the attempt, and the step from which it resumed.
/// - `JOB-TASK-saved-STEP` exists once the checkpoint of that step is saved.
const TRAINING_JOB_YAML: &str = r#"
resources: { cpus: 0.1, memory: 64MiB }
stop: { grace: 0s }
command: |
  set -eu
  prefix=$CONTROL_DIR/$YARD_JOB_ID-$YARD_TASK_INDEX
  previous=$YARD_RESUME_FROM saved_step=$YARD_RESUME_STEP
  [ -z "$previous" ] || [ "$(cat "$previous")" = "$prefix $saved_step" ]
  echo "$YARD_ATTEMPT $saved_step" > "$prefix-began-$YARD_RANK"
  [ "$YARD_RANK" = 0 ] || exec sleep 600
  while sleep 0.1; do
    read -r step < "$CONTROL_DIR/step" && [ "$step" != "$saved_step" ] || continue
    new=$(mktemp -p "$YARD_CHECKPOINT_DIR")
    echo "$prefix $step" > "$new"
    yard report --checkpoint "$new" --step "$step" --wait
    rm -f "$previous"
    previous=$new saved_step=$step
    touch "$prefix-saved-$step"
  done
"#;

#[test]
fn tasks_resume_from_checkpoints_that_the_backup_lacks() {
    let cluster = Cluster::start(2);
    let control_directory = cluster.home.path("control");
    fs::create_dir(&control_directory).unwrap();
    fs::write(control_directory.join("step"), "0\n").unwrap();
    fs::write(cluster.home.work_dir().join("job.yaml"), TRAINING_JOB_YAML).unwrap();
    let submit = |mode: &str, flags: &[&str]| {
        let checkpoint_field = format!(
            "checkpoint={{dir: {}, mode: {mode}, notice: 0s}}",
            control_directory.display()
        );
        let control_variable = format!("CONTROL_DIR={}", control_directory.display());
        cluster.submit(
            &[&["job.yaml", "--set", &checkpoint_field, "--env", &control_variable], flags]
                .concat(),
        )
    };
    let gang_job = submit("published", &["--nodes", "2"]);
    let array_job = submit("simple", &["--set", "array=0-1"]);
    // Each entry is (job, task index, rank).
    let ranks = [(gang_job, 0, 0), (gang_job, 0, 1), (array_job, 0, 0), (array_job, 1, 0)];
    let save_at_step = |step: u32| {
        fs::write(control_directory.join("step"), format!("{step}\n")).unwrap();
        for (job, task, _) in ranks {
            await_true("the task has saved a checkpoint", || {
                control_directory.join(format!("{job}-{task}-saved-{step}")).exists()
            });
        }
    };
    // Waits until a rank runs in an attempt after `after_attempt`, and returns the step from which
    // it resumed.
    let await_resumed_step = |(job, task, rank): (u64, u32, u32), after_attempt: u32| {
        await_some("a later attempt has started", || {
            let text =
                fs::read_to_string(control_directory.join(format!("{job}-{task}-began-{rank}")))
                    .ok()?;
            let (attempt, step) = text.strip_suffix('\n')?.split_once(' ')?;
            (attempt.parse::<u32>().ok()? > after_attempt).then(|| step.to_string())
        })
    };
    save_at_step(10);
    let backup = cluster.home.path("backup").display().to_string();
    cluster.yard(&["cluster", "snapshot", "save", &backup]).run_ok();
    // Start a second attempt of the gang, of which the backup has no record.
    cluster.yard(&["requeue", &gang_job.to_string()]).run_ok();
    let gang_ranks = [ranks[0], ranks[1]];
    let gang_first_attempt = 1;
    assert_eq!(gang_ranks.map(|rank| await_resumed_step(rank, gang_first_attempt)), ["10", "10"]);
    save_at_step(20);

    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev_path(COORDINATOR), cluster.dev_path("former")).unwrap();
    let address = cluster.port.address();
    let data_directory = cluster.dev_path(COORDINATOR);
    let data_directory = data_directory.display().to_string();
    let restore_args =
        ["coordinator", "restore", &backup, "--folder", &data_directory, "--address", &address];
    cluster.yard(&[&restore_args[..], &["--yes"]].concat()).run_ok();
    cluster.start_stopped_daemons();
    let highest_attempt_before_restore = 2;
    for rank in ranks {
        assert_eq!(await_resumed_step(rank, highest_attempt_before_restore), "20", "{rank:?}");
    }
    save_at_step(30);
}
