//! Random schedules of replacements, outages, damage and restores. A seed determines the steps, but
//! not their timing. `YARD_SEEDS=first..end` selects the seeds.
//!
//! The data has two copies, so a schedule has one fault at a time: while a coordinator may have
//! damage that it has not noticed, no other one is damaged or lost.

use super::fixture::{Site, corrupt, corrupt_text, files_in};
use crate::chance::Chance;
use crate::world::{await_some, await_true};
use std::fs;
use std::path::PathBuf;

/// The random steps of one schedule.
const STEPS: usize = 4;
const SHARED_BYTES: usize = 3_000;

/// Saves a checkpoint whenever the test changes `$AT/step`, and keeps only the newest one.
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

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Adds a coordinator, and removes a running one.
    Replace,
    /// Loses a coordinator with its disk, and replaces it.
    ReplaceDead,
    /// Goes from three coordinators to one, and back.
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

struct Schedule {
    site: Site,
    chance: Chance,
    /// The coordinator that may have unnoticed damage.
    damaged: Option<u64>,
    /// The directory through which the test controls the trainer.
    at: PathBuf,
    trainer: u64,
    /// The step of its last acknowledged checkpoint.
    saved: u32,
    backups: u32,
}

#[test]
#[ignore = "slow: 50 schedules with real coordinators"]
fn acknowledged_data_survives_random_schedules() {
    let range = std::env::var("YARD_SEEDS").unwrap_or_else(|_| "0..50".into());
    let (first, end) = range.split_once("..").expect("a range of seeds such as 0..50");
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    assert!(!seeds.is_empty(), "YARD_SEEDS is an empty range");
    for seed in seeds {
        println!("seed {seed}; to repeat it, set YARD_SEEDS={seed}..{}", seed + 1);
        Schedule::start(seed).run();
    }
}

impl Schedule {
    fn start(seed: u64) -> Schedule {
        let site = Site::start();
        let at = site.cluster.home.path("at");
        fs::create_dir(&at).unwrap();
        fs::write(at.join("step"), "0\n").unwrap();
        fs::write(site.cluster.home.work().join("trainer.yaml"), TRAINER).unwrap();
        let checkpoint =
            format!("checkpoint={{dir: {}, mode: published, notice: 0s}}", at.display());
        let variable = format!("AT={}", at.display());
        let trainer =
            site.cluster.submit(&["trainer.yaml", "--set", &checkpoint, "--env", &variable]);
        let chance = Chance::new(seed, "stored data");
        Schedule { site, chance, damaged: None, at, trainer, saved: 0, backups: 0 }
    }

    fn run(mut self) {
        self.grow();
        self.work();
        for _ in 0..STEPS {
            let step = self.chance.of(&ALL).unwrap();
            println!("  {step:?} with coordinators {:?}", self.site.ids());
            match step {
                Step::Replace => self.replace(),
                Step::ReplaceDead => self.replace_dead(),
                Step::Shrink => self.shrink(),
                Step::Outage => self.outage(),
                Step::Corrupt => self.corrupt(),
                Step::Restore => self.restore(),
            }
        }
        let (attempt, _) = self.began(0);
        self.site.yard(&["requeue", &self.trainer.to_string()]).ok();
        assert_eq!(self.began(attempt).1, self.saved, "the trainer resumes from its checkpoint");
        self.site.yard(&["cancel", &self.trainer.to_string()]).ok();
        self.site.verify();
        // The node could have sent lost copies again. Now that it is gone, only replication can
        // bring the data to the one coordinator that remains.
        for _ in 0..2 {
            let id = self.any_coordinator();
            self.remove(id);
        }
        self.site.read_all();
    }

    fn any_coordinator(&mut self) -> u64 {
        self.chance.of(&self.site.ids()).unwrap()
    }

    /// A coordinator whose copies may be lost.
    fn victim(&mut self) -> u64 {
        self.site.await_replicated();
        let any = self.any_coordinator();
        self.damaged.filter(|id| self.site.coordinators.contains_key(id)).unwrap_or(any)
    }

    /// Makes data of every kind.
    fn work(&mut self) {
        self.site.submit(true, SHARED_BYTES);
        self.site.submit(false, SHARED_BYTES);
        self.checkpoint();
    }

    fn checkpoint(&mut self) {
        self.saved += 10;
        fs::write(self.at.join("step"), format!("{}\n", self.saved)).unwrap();
        await_true("the trainer has saved", || {
            self.at.join(format!("saved-{}", self.saved)).exists()
        });
    }

    /// The trainer's attempt, once it is above a number, and the step from which it resumed.
    fn began(&self, above: u32) -> (u32, u32) {
        await_some("a later attempt of the trainer", || {
            let text = fs::read_to_string(self.at.join("began")).ok()?;
            let (attempt, step) = text.strip_suffix('\n')?.split_once(' ')?;
            Some((attempt.parse().ok()?, step.parse().ok()?)).filter(|began| began.0 > above)
        })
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
            let members = self.site.status().and_then(|it| it["members"].as_array().cloned());
            members.is_some_and(|all| all.iter().all(|member| member["role"] != "Learner"))
        });
    }

    /// Removes a coordinator without --force, which must lose nothing.
    fn remove(&mut self, id: u64) {
        let removed = await_some("the cluster can remove a coordinator", || {
            // On an overloaded machine, a remaining voter may miss its heartbeats.
            let ran = self.site.remove(id, &[]);
            (ran.code != 69 && !ran.err.contains("not a quorum")).then_some(ran)
        });
        assert_eq!(removed.code, 0, "{removed}");
        self.site.reset(id);
    }

    fn replace(&mut self) {
        let old = self.any_coordinator();
        self.add();
        self.remove(old);
        self.grow();
    }

    fn replace_dead(&mut self) {
        let old = self.victim();
        self.site.kill(old);
        self.add();
        self.remove(old);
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

    /// The one case in which data is lost: a command must say so.
    fn lose_the_only_copy(&mut self) {
        let id = self.site.submit(true, SHARED_BYTES);
        let job = self.site.jobs.pop().unwrap();
        let only = self.any_coordinator();
        corrupt_text(&self.site.coordinators[&only].packs("packs"), &job.text);
        let file = self.site.cluster.home.path("incomplete").display().to_string();
        let refused = self.site.yard(&["cluster", "snapshot", "save", &file]).exits(1);
        refused.says(&[&format!("code of job {id}")]);
        let status = self.site.cluster.json(&["cluster", "status"]);
        assert_eq!(status["replication"]["kinds"]["code"]["lost"]["job_ids"][0], id, "{status}");
        self.site.yard(&["cancel", &id.to_string()]).ok();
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
        files.retain(|file| file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0));
        let file = self.chance.of(&files).unwrap();
        let random = self.chance.next() as usize;
        println!("    {}", file.display());
        assert!(corrupt(&file, |bytes| Some(random % bytes.len())));
        self.damaged = Some(id);
        if self.chance.within(0, 2) == 0 {
            self.site.kill(id);
            self.site.run(id);
        }
    }

    fn restore(&mut self) {
        self.site.await_replicated();
        self.backups += 1;
        let path = |name: &str| self.site.cluster.home.path(name).display().to_string();
        let backup = path(&format!("backup-{}", self.backups));
        let passphrase = path("passphrase");
        let _ = fs::remove_file(&passphrase);
        let text = b"correct horse battery staple\n";
        yard_runtime::files::write_durably(passphrase.as_ref(), text, 0o600).unwrap();
        let with_keys = [backup.as_str(), "--passphrase-file", &passphrase];
        self.site.yard(&[&["cluster", "snapshot", "save", "--keys"], &with_keys[..]].concat()).ok();
        // The backup does not know this checkpoint, and the one that it knows is deleted.
        self.checkpoint();
        let (attempt, _) = self.began(0);
        let at = self.any_coordinator();
        self.site.restore(at, &with_keys);
        assert_eq!(self.began(attempt).1, self.saved, "the trainer resumes from its checkpoint");
        self.grow();
    }
}
