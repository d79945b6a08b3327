//! Random schedules (sequences) of disruptions: replacements, outages, damage and restores. A seed
//! determines the disruptions, but not their timing. `YARD_SEEDS=first..end` selects the seeds.
//!
//! Each stored file has only two copies, so a schedule has one fault at a time: while a coordinator
//! may have undetected damage, no other coordinator is damaged or lost.

use super::fixture::{Fixture, corrupt_byte, corrupt_text, files_in};
use crate::exit_code;
use crate::seeded_rng::SeededRng;
use crate::world::{await_some, await_true};
use std::fs;
use std::path::PathBuf;
use yard_runtime::files::{PRIVATE_MODE, write_durably};

/// The number of random disruptions in one schedule.
const DISRUPTIONS_PER_SCHEDULE: usize = 4;
/// The size of a file that is identical in the code of all jobs.
const SHARED_FILE_BYTES: usize = 3_000;

/// The trainer: a job that saves a checkpoint whenever the test changes the file `step` in
/// `$CONTROL_DIR`, and keeps only the newest one. Each attempt writes its number and the step from
/// which it resumed to `$CONTROL_DIR/started`.
const TRAINER_JOB_FILE: &str = r#"
stop: { grace: 0s }
command: |
  set -eu
  previous=$YARD_RESUME_FROM saved=$YARD_RESUME_STEP
  [ -z "$previous" ] || [ "$(cat "$previous")" = "$saved" ]
  echo "$YARD_ATTEMPT $saved" > "$CONTROL_DIR/started"
  while sleep 0.1; do
    read -r step < "$CONTROL_DIR/step" && [ "$step" != "$saved" ] || continue
    new=$(mktemp -p "$YARD_CHECKPOINT_DIR")
    echo "$step" > "$new"
    yard report --checkpoint "$new" --step "$step" --wait
    rm -f "$previous"
    previous=$new saved=$step
    touch "$CONTROL_DIR/saved-$step"
  done
"#;

/// One disruption of a schedule.
#[derive(Clone, Copy, Debug)]
enum Disruption {
    /// Adds a coordinator, and removes a running one.
    Replace,
    /// Loses a coordinator with its disk, and replaces it.
    ReplaceDead,
    /// Shrinks the cluster from three coordinators to one, and grows it again.
    Shrink,
    /// Runs jobs while a coordinator is down.
    Outage,
    /// Changes a byte of a stored file.
    Corrupt,
    /// Loses all coordinators, and restores a backup.
    Restore,
}

const ALL_DISRUPTIONS: [Disruption; 6] = [
    Disruption::Replace,
    Disruption::ReplaceDead,
    Disruption::Shrink,
    Disruption::Outage,
    Disruption::Corrupt,
    Disruption::Restore,
];

/// One run of random disruptions, with a training job that runs throughout.
struct Schedule {
    fixture: Fixture,
    rng: SeededRng,
    /// The coordinator that may have undetected damage.
    damaged_coordinator: Option<u64>,
    /// The directory through which the test controls the trainer.
    control_dir: PathBuf,
    trainer_job: u64,
    /// The training step of the trainer's last acknowledged checkpoint.
    saved_step: u32,
    backup_count: u32,
}

/// The start of an attempt of the trainer.
struct TrainerStart {
    attempt: u32,
    /// The training step from which the attempt resumed.
    resume_step: u32,
}

#[test]
#[ignore = "slow: 50 schedules with real coordinators"]
fn acknowledged_data_survives_random_schedules() {
    let range = std::env::var("YARD_SEEDS").unwrap_or_else(|_| "0..50".into());
    let (first_seed, end_seed) = range.split_once("..").expect("a range of seeds such as 0..50");
    let seeds = first_seed.parse::<u64>().unwrap()..end_seed.parse().unwrap();
    assert!(!seeds.is_empty(), "YARD_SEEDS is an empty range");
    for seed in seeds {
        println!("seed {seed}; to repeat it, set YARD_SEEDS={seed}..{}", seed + 1);
        Schedule::start(seed).run();
    }
}

impl Schedule {
    fn start(seed: u64) -> Schedule {
        let fixture = Fixture::start();
        let control_dir = fixture.cluster.home.path("control");
        fs::create_dir(&control_dir).unwrap();
        fs::write(control_dir.join("step"), "0\n").unwrap();
        fs::write(fixture.cluster.home.work_dir().join("trainer.yaml"), TRAINER_JOB_FILE).unwrap();
        let checkpoint_setting =
            format!("checkpoint={{dir: {}, mode: published, notice: 0s}}", control_dir.display());
        let control_variable = format!("CONTROL_DIR={}", control_dir.display());
        let trainer_job = fixture.cluster.submit(&[
            "trainer.yaml",
            "--set",
            &checkpoint_setting,
            "--env",
            &control_variable,
        ]);
        let rng = SeededRng::new(seed, "stored data");
        Schedule {
            fixture,
            rng,
            damaged_coordinator: None,
            control_dir,
            trainer_job,
            saved_step: 0,
            backup_count: 0,
        }
    }

    fn run(mut self) {
        self.grow_to_three_voters();
        self.create_data();
        for _ in 0..DISRUPTIONS_PER_SCHEDULE {
            let disruption = self.rng.choose(&ALL_DISRUPTIONS).unwrap();
            println!("  {disruption:?} with coordinators {:?}", self.fixture.coordinator_ids());
            match disruption {
                Disruption::Replace => self.replace_coordinator(),
                Disruption::ReplaceDead => self.replace_dead_coordinator(),
                Disruption::Shrink => self.shrink_and_regrow(),
                Disruption::Outage => self.run_jobs_during_outage(),
                Disruption::Corrupt => self.corrupt_random_file(),
                Disruption::Restore => self.back_up_and_restore(),
            }
        }
        let attempt = self.current_trainer_attempt();
        self.fixture.yard(&["requeue", &self.trainer_job.to_string()]).run_ok();
        self.assert_trainer_resumes_after(attempt);
        self.fixture.yard(&["cancel", &self.trainer_job.to_string()]).run_ok();
        self.fixture.run_held_jobs_and_verify_without_node();
        // The cluster's only node is now removed, so it can no longer replace lost copies. Only
        // replication can bring the data to the one coordinator that remains.
        for _ in 0..2 {
            let id = self.random_coordinator();
            self.remove_coordinator(id);
        }
        self.fixture.assert_all_readable();
    }

    fn random_coordinator(&mut self) -> u64 {
        self.rng.choose(&self.fixture.coordinator_ids()).unwrap()
    }

    /// Waits for full replication, and chooses a coordinator that can safely lose its copies: the
    /// damaged one if there is one, and otherwise a random one.
    fn choose_expendable_coordinator(&mut self) -> u64 {
        self.fixture.await_replicated();
        let random_id = self.random_coordinator();
        self.damaged_coordinator
            .filter(|id| self.fixture.coordinators.contains_key(id))
            .unwrap_or(random_id)
    }

    /// Creates stored data of every kind.
    fn create_data(&mut self) {
        self.fixture.submit_held_job(SHARED_FILE_BYTES);
        self.fixture.run_job(SHARED_FILE_BYTES);
        self.save_checkpoint();
    }

    fn save_checkpoint(&mut self) {
        self.saved_step += 10;
        fs::write(self.control_dir.join("step"), format!("{}\n", self.saved_step)).unwrap();
        await_true("the trainer has saved", || {
            self.control_dir.join(format!("saved-{}", self.saved_step)).exists()
        });
    }

    /// Waits until the trainer has started an attempt with a number above `after_attempt`.
    fn await_trainer_start(&self, after_attempt: u32) -> TrainerStart {
        await_some("a later attempt of the trainer", || {
            let text = fs::read_to_string(self.control_dir.join("started")).ok()?;
            let (attempt, step) = text.strip_suffix('\n')?.split_once(' ')?;
            let attempt = attempt.parse().ok()?;
            let resume_step = step.parse().ok()?;
            (attempt > after_attempt).then_some(TrainerStart { attempt, resume_step })
        })
    }

    fn current_trainer_attempt(&self) -> u32 {
        // Attempts are numbered from 1.
        self.await_trainer_start(0).attempt
    }

    /// Checks that the trainer's next attempt resumes from the last acknowledged checkpoint.
    fn assert_trainer_resumes_after(&self, attempt: u32) {
        let resume_step = self.await_trainer_start(attempt).resume_step;
        assert_eq!(resume_step, self.saved_step, "the trainer resumes from its checkpoint");
    }

    fn add_coordinator(&mut self) {
        let id = self.fixture.join_coordinator();
        self.fixture.start_coordinator_and_await_lease_renewal(id);
    }

    /// Adds coordinators until there are three voters.
    fn grow_to_three_voters(&mut self) {
        while self.fixture.coordinators.len() < 3 {
            self.add_coordinator();
        }
        await_true("all coordinators vote", || {
            let members =
                self.fixture.status().and_then(|status| status["members"].as_array().cloned());
            members.is_some_and(|members| members.iter().all(|member| member["role"] != "Learner"))
        });
    }

    /// Removes a coordinator without `--force`, so no data may be lost.
    fn remove_coordinator(&mut self, id: u64) {
        let removal = await_some("the cluster can remove a coordinator", || {
            // On an overloaded machine, a remaining voter may miss its heartbeats. The removal then
            // fails for lack of a quorum, and is retried.
            let result = self.fixture.remove_coordinator(id, &[]);
            let should_retry = result.exit_code == exit_code::UNREACHABLE
                || result.stderr.contains("not a quorum");
            (!should_retry).then_some(result)
        });
        assert_eq!(removal.exit_code, 0, "{removal}");
        self.fixture.reset_coordinator(id);
    }

    fn replace_coordinator(&mut self) {
        let old_id = self.random_coordinator();
        self.add_coordinator();
        self.remove_coordinator(old_id);
        self.grow_to_three_voters();
    }

    fn replace_dead_coordinator(&mut self) {
        let old_id = self.choose_expendable_coordinator();
        self.fixture.kill_coordinator(old_id);
        self.add_coordinator();
        self.remove_coordinator(old_id);
        self.grow_to_three_voters();
    }

    fn shrink_and_regrow(&mut self) {
        for _ in 0..2 {
            let id = self.random_coordinator();
            self.remove_coordinator(id);
        }
        match self.rng.in_range(0, 2) {
            0 => self.create_data(),
            _ => self.lose_the_only_copy(),
        }
        self.grow_to_three_voters();
    }

    /// Damages the only copy of a job's code. This is the one case in which data is lost, so the
    /// backup and the cluster status must report it.
    fn lose_the_only_copy(&mut self) {
        let job_id = self.fixture.submit_held_job(SHARED_FILE_BYTES);
        // Remove the job from the fixture's list, so that later checks do not expect its code.
        let job = self.fixture.jobs.pop().unwrap();
        let coordinator_id = self.random_coordinator();
        corrupt_text(
            &self.fixture.coordinators[&coordinator_id].bundle_files("packs"),
            &job.code_text,
        );
        let backup = self.fixture.cluster.home.path("incomplete").display().to_string();
        let refusal = self
            .fixture
            .yard(&["cluster", "snapshot", "save", &backup])
            .run_expecting(exit_code::REJECTED);
        refusal.assert_stderr_has(&[&format!("code of job {job_id}")]);
        let status = self.fixture.cluster.json(&["cluster", "status"]);
        assert_eq!(
            status["replication"]["kinds"]["code"]["lost"]["job_ids"][0], job_id,
            "{status}"
        );
        self.fixture.yard(&["cancel", &job_id.to_string()]).run_ok();
    }

    fn run_jobs_during_outage(&mut self) {
        let id = self.choose_expendable_coordinator();
        self.fixture.kill_coordinator(id);
        self.create_data();
        self.fixture.start_coordinator_and_await_lease_renewal(id);
    }

    fn corrupt_random_file(&mut self) {
        let id = self.choose_expendable_coordinator();
        let coordinator = &self.fixture.coordinators[&id];
        // Job code, output copies, sealing keys, log replicas and attempt records, in this order.
        let mut files = [
            coordinator.bundle_files("packs"),
            coordinator.bundle_files("outputs"),
            files_in(&coordinator.key_dir()),
            files_in(&coordinator.directory.join("copies")),
            files_in(&coordinator.directory.join("attempts")),
        ]
        .concat();
        files.retain(|file| {
            file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
        });
        let file = self.rng.choose(&files).unwrap();
        let random_offset = self.rng.next_u64() as usize;
        println!("    {}", file.display());
        assert!(corrupt_byte(&file, |bytes| Some(random_offset % bytes.len())));
        self.damaged_coordinator = Some(id);
        let should_restart = self.rng.in_range(0, 2) == 0;
        if should_restart {
            self.fixture.kill_coordinator(id);
            self.fixture.start_coordinator_and_await_lease_renewal(id);
        }
    }

    fn back_up_and_restore(&mut self) {
        self.fixture.await_replicated();
        self.backup_count += 1;
        let home_path = |name: &str| self.fixture.cluster.home.path(name).display().to_string();
        let backup_file = home_path(&format!("backup-{}", self.backup_count));
        let passphrase_file = home_path("passphrase");
        let _ = fs::remove_file(&passphrase_file);
        let passphrase = b"correct horse battery staple\n";
        write_durably(passphrase_file.as_ref(), passphrase, PRIVATE_MODE).unwrap();
        let backup_args = [backup_file.as_str(), "--passphrase-file", &passphrase_file];
        self.fixture
            .yard(&[&["cluster", "snapshot", "save", "--keys"], &backup_args[..]].concat())
            .run_ok();
        // Save a checkpoint that is newer than the backup. The trainer then deletes the checkpoint
        // that the backup refers to, so after the restore it must resume from one that the restored
        // state does not know.
        self.save_checkpoint();
        let attempt = self.current_trainer_attempt();
        let coordinator_id = self.random_coordinator();
        self.fixture.restore(coordinator_id, &backup_args);
        self.assert_trainer_resumes_after(attempt);
        self.grow_to_three_voters();
    }
}
