//! Random schedules of replacements, outages, damage and restores. A seed determines the steps, but
//! not their timing. `YARD_SEEDS=first..end` selects the seeds.
//!
//! Each item has only two copies, so a schedule has one fault at a time: while a coordinator may
//! have undetected damage, no other coordinator is damaged or lost.

use super::fixture::{Site, corrupt, corrupt_text, files_in};
use crate::chance::Chance;
use crate::exit_code;
use crate::world::{await_some, await_true};
use std::fs;
use std::path::PathBuf;

/// The number of random steps in one schedule.
const STEPS: usize = 4;
/// The size of a file that is identical in the code of all jobs.
const SHARED_BYTES: usize = 3_000;

/// A job that saves a checkpoint whenever the test changes `$AT/step`, and keeps only the newest
/// one. Each attempt writes its number and the step from which it resumed to `$AT/began`.
const TRAINER: &str = r#"
stop: { grace: 0s }
command: |
  set -eu
  older=$YARD_RESUME_FROM saved=$YARD_RESUME_STEP
  [ -z "$older" ] || [ "$(cat "$older")" = "$saved" ]
  echo "$YARD_ATTEMPT $saved" > "$AT/began"
  while sleep 0.1; do
    read -r step < "$AT/step" && [ "$step" != "$saved" ] || continue
    new=$(mktemp -p "$YARD_CHECKPOINT_DIR")
    echo "$step" > "$new"
    yard report --checkpoint "$new" --step "$step" --wait
    rm -f "$older"
    older=$new saved=$step
    touch "$AT/saved-$step"
  done
"#;

/// One disruption of a schedule.
#[derive(Clone, Copy, Debug)]
enum Step {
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

const ALL: [Step; 6] =
    [Step::Replace, Step::ReplaceDead, Step::Shrink, Step::Outage, Step::Corrupt, Step::Restore];

/// One run of random disruptions, with a training job that runs throughout.
struct Schedule {
    site: Site,
    chance: Chance,
    /// The coordinator that may have undetected damage.
    damaged: Option<u64>,
    /// The directory through which the test controls the trainer: its `$AT`.
    at: PathBuf,
    trainer: u64,
    /// The training step of the trainer's last acknowledged checkpoint.
    saved: u32,
    backups: u32,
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
        let fixture = Site::start();
        let control_dir = fixture.cluster.home.path("at");
        fs::create_dir(&control_dir).unwrap();
        fs::write(control_dir.join("step"), "0\n").unwrap();
        fs::write(fixture.cluster.home.work().join("trainer.yaml"), TRAINER).unwrap();
        let checkpoint_setting =
            format!("checkpoint={{dir: {}, mode: published, notice: 0s}}", control_dir.display());
        let control_variable = format!("AT={}", control_dir.display());
        let trainer_job = fixture.cluster.submit(&[
            "trainer.yaml",
            "--set",
            &checkpoint_setting,
            "--env",
            &control_variable,
        ]);
        let rng = Chance::new(seed, "stored data");
        Schedule {
            site: fixture,
            chance: rng,
            damaged: None,
            at: control_dir,
            trainer: trainer_job,
            saved: 0,
            backups: 0,
        }
    }

    fn run(mut self) {
        self.grow();
        self.work();
        for _ in 0..STEPS {
            let disruption = self.chance.of(&ALL).unwrap();
            println!("  {disruption:?} with coordinators {:?}", self.site.ids());
            match disruption {
                Step::Replace => self.replace(),
                Step::ReplaceDead => self.replace_dead(),
                Step::Shrink => self.shrink(),
                Step::Outage => self.outage(),
                Step::Corrupt => self.corrupt(),
                Step::Restore => self.restore(),
            }
        }
        let attempt = self.current_trainer_attempt();
        self.site.yard(&["requeue", &self.trainer.to_string()]).ok();
        self.assert_trainer_resumes_after(attempt);
        self.site.yard(&["cancel", &self.trainer.to_string()]).ok();
        self.site.verify();
        // Until now, the node could have sent lost copies again. Now that it is removed, only
        // replication can bring the data to the one coordinator that remains.
        for _ in 0..2 {
            let id = self.any_coordinator();
            self.remove(id);
        }
        self.site.read_all();
    }

    fn any_coordinator(&mut self) -> u64 {
        self.chance.of(&self.site.ids()).unwrap()
    }

    /// Waits for full replication, and chooses a coordinator that can safely lose its copies: the
    /// damaged one if there is one, and otherwise a random one.
    fn victim(&mut self) -> u64 {
        self.site.await_replicated();
        let random_id = self.any_coordinator();
        self.damaged.filter(|id| self.site.coordinators.contains_key(id)).unwrap_or(random_id)
    }

    /// Creates stored data of every kind.
    fn work(&mut self) {
        self.site.submit_held_job(SHARED_BYTES);
        self.site.run_job(SHARED_BYTES);
        self.checkpoint();
    }

    fn checkpoint(&mut self) {
        self.saved += 10;
        fs::write(self.at.join("step"), format!("{}\n", self.saved)).unwrap();
        await_true("the trainer has saved", || {
            self.at.join(format!("saved-{}", self.saved)).exists()
        });
    }

    /// Waits until the trainer has started an attempt with a number above `after_attempt`.
    fn began(&self, after_attempt: u32) -> TrainerStart {
        await_some("a later attempt of the trainer", || {
            let text = fs::read_to_string(self.at.join("began")).ok()?;
            let (attempt, step) = text.strip_suffix('\n')?.split_once(' ')?;
            let attempt = attempt.parse().ok()?;
            let resume_step = step.parse().ok()?;
            (attempt > after_attempt).then_some(TrainerStart { attempt, resume_step })
        })
    }

    fn current_trainer_attempt(&self) -> u32 {
        // Attempts are numbered from 1.
        self.began(0).attempt
    }

    /// Checks that the trainer's next attempt resumes from the last acknowledged checkpoint.
    fn assert_trainer_resumes_after(&self, attempt: u32) {
        let resume_step = self.began(attempt).resume_step;
        assert_eq!(resume_step, self.saved, "the trainer resumes from its checkpoint");
    }

    fn add(&mut self) {
        let id = self.site.join();
        self.site.run(id);
    }

    /// Adds coordinators until there are three voters.
    fn grow(&mut self) {
        while self.site.coordinators.len() < 3 {
            self.add();
        }
        await_true("all coordinators vote", || {
            let members =
                self.site.status().and_then(|status| status["members"].as_array().cloned());
            members.is_some_and(|members| members.iter().all(|member| member["role"] != "Learner"))
        });
    }

    /// Removes a coordinator without `--force`, so no data may be lost.
    fn remove(&mut self, id: u64) {
        let removal = await_some("the cluster can remove a coordinator", || {
            // On an overloaded machine, a remaining voter may miss its heartbeats.
            let result = self.site.remove(id, &[]);
            let should_retry =
                result.code == exit_code::UNREACHABLE || result.err.contains("not a quorum");
            (!should_retry).then_some(result)
        });
        assert_eq!(removal.code, 0, "{removal}");
        self.site.reset(id);
    }

    fn replace(&mut self) {
        let old_id = self.any_coordinator();
        self.add();
        self.remove(old_id);
        self.grow();
    }

    fn replace_dead(&mut self) {
        let old_id = self.victim();
        self.site.kill(old_id);
        self.add();
        self.remove(old_id);
        self.grow();
    }

    fn shrink(&mut self) {
        for _ in 0..2 {
            let id = self.any_coordinator();
            self.remove(id);
        }
        match self.chance.within(0, 2) {
            0 => self.work(),
            _ => self.lose_the_only_copy(),
        }
        self.grow();
    }

    /// Damages the only copy of a job's code. This is the one case in which data is lost, so the
    /// backup and the cluster status must report it.
    fn lose_the_only_copy(&mut self) {
        let job_id = self.site.submit_held_job(SHARED_BYTES);
        let job = self.site.jobs.pop().unwrap();
        let coordinator_id = self.any_coordinator();
        corrupt_text(&self.site.coordinators[&coordinator_id].packs("packs"), &job.text);
        let backup = self.site.cluster.home.path("incomplete").display().to_string();
        let refusal =
            self.site.yard(&["cluster", "snapshot", "save", &backup]).exits(exit_code::REJECTED);
        refusal.says(&[&format!("code of job {job_id}")]);
        let status = self.site.cluster.json(&["cluster", "status"]);
        assert_eq!(
            status["replication"]["kinds"]["code"]["lost"]["job_ids"][0], job_id,
            "{status}"
        );
        self.site.yard(&["cancel", &job_id.to_string()]).ok();
    }

    fn outage(&mut self) {
        let id = self.victim();
        self.site.kill(id);
        self.work();
        self.site.run(id);
    }

    fn corrupt(&mut self) {
        let id = self.victim();
        let coordinator = &self.site.coordinators[&id];
        let mut files = [
            coordinator.packs("packs"),
            coordinator.packs("outputs"),
            files_in(&coordinator.keys()),
            files_in(&coordinator.directory.join("copies")),
            files_in(&coordinator.directory.join("attempts")),
        ]
        .concat();
        files.retain(|file| {
            file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
        });
        let file = self.chance.of(&files).unwrap();
        let random_offset = self.chance.next() as usize;
        println!("    {}", file.display());
        assert!(corrupt(&file, |bytes| Some(random_offset % bytes.len())));
        self.damaged = Some(id);
        if self.chance.within(0, 2) == 0 {
            self.site.kill(id);
            self.site.run(id);
        }
    }

    fn restore(&mut self) {
        self.site.await_replicated();
        self.backups += 1;
        let home_path = |name: &str| self.site.cluster.home.path(name).display().to_string();
        let backup_file = home_path(&format!("backup-{}", self.backups));
        let passphrase_file = home_path("passphrase");
        let _ = fs::remove_file(&passphrase_file);
        let passphrase = b"correct horse battery staple\n";
        yard_runtime::files::write_durably(passphrase_file.as_ref(), passphrase, 0o600).unwrap();
        let backup_args = [backup_file.as_str(), "--passphrase-file", &passphrase_file];
        self.site
            .yard(&[&["cluster", "snapshot", "save", "--keys"], &backup_args[..]].concat())
            .ok();
        // This checkpoint is newer than the backup, and the trainer deletes the one that the backup
        // refers to.
        self.checkpoint();
        let attempt = self.current_trainer_attempt();
        let coordinator_id = self.any_coordinator();
        self.site.restore(coordinator_id, &backup_args);
        self.assert_trainer_resumes_after(attempt);
        self.grow();
    }
}
