//! What the ranks of `yard-witness` have stamped: who ran when, by no word of the cluster.

use crate::world::{await_some, private_folder};
use rustix::time::{ClockId, clock_gettime};
use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;

/// The clock of all stamps, in milliseconds.
pub(crate) fn now_ms() -> f64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as f64 * 1e3 + now.tv_nsec as f64 / 1e6
}

/// One process of a job, as far as it has come.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Life {
    pub(crate) attempt: u32,
    pub(crate) rank: u32,
    pub(crate) host: u8,
    pub(crate) first_ms: f64,
    pub(crate) last_ms: f64,
    /// The longest time between two stamps.
    pub(crate) pause_ms: f64,
    /// The step that it began with, the last one that it made, and the last one that it saved.
    pub(crate) resumed: u64,
    pub(crate) step: u64,
    pub(crate) saved: u64,
    pub(crate) lives: bool,
}

/// For how long a process of one attempt ran after the first of another had begun.
pub(crate) fn overlap_ms(old: &[Life], new: &[Life]) -> f64 {
    let last_ms = old.iter().map(|life| life.last_ms).fold(f64::MIN, f64::max);
    let first_ms = new.iter().map(|life| life.first_ms).fold(f64::MAX, f64::min);
    (last_ms - first_ms).max(0.0)
}

/// The folder of the stamps.
pub(crate) struct Witness(PathBuf);

impl Witness {
    pub(crate) fn new(folder: PathBuf) -> Witness {
        private_folder(&folder);
        Witness(folder)
    }

    /// The command line of a witness.
    pub(crate) fn words(&self) -> [String; 2] {
        let program = PathBuf::from(env!("CARGO_BIN_EXE_yard-witness"));
        [&program, &self.0].map(|path| path.display().to_string())
    }

    /// All processes that a job ever had, by attempt and rank.
    pub(crate) fn lives(&self, job: u64) -> Vec<Life> {
        let files = fs::read_dir(&self.0).expect("the folder was made").flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        let mut lives: Vec<Life> = names.filter_map(|name| self.read(job, &name)).collect();
        lives.sort_by_key(|life| (life.attempt, life.rank));
        lives
    }

    fn read(&self, job: u64, name: &str) -> Option<Life> {
        let parts: Vec<&str> = name.strip_prefix(&format!("{job}."))?.split('.').collect();
        let [attempt, rank, node, first_us] = parts[..] else { return None };
        let mut file = File::open(self.0.join(name)).ok()?;
        // Before the stamp is read: that of one that is found dead is its last.
        let lives = file.try_lock_shared().is_err();
        let first_ms = first_us.parse::<f64>().ok()? / 1e3;
        let mut bytes = [[0; 8]; 5];
        file.read_exact(bytes.as_flattened_mut()).ok()?;
        let [last_us, pause_us, resumed, step, saved] = bytes.map(u64::from_le_bytes);
        let last_ms = last_us as f64 / 1e3;
        let pause_ms = pause_us as f64 / 1e3;
        let attempt = attempt.parse().ok()?;
        let rank = rank.parse().ok()?;
        let host = node.strip_prefix('n')?.parse().ok()?;
        Some(Life { attempt, rank, host, first_ms, last_ms, pause_ms, resumed, step, saved, lives })
    }

    /// The processes of one attempt.
    pub(crate) fn attempt(&self, job: u64, attempt: u32) -> Vec<Life> {
        self.lives(job).into_iter().filter(|life| life.attempt == attempt).collect()
    }

    /// Waits until so many ranks of an attempt after this one have begun. Attempts in between may
    /// have been placed on a machine that was not yet known to be gone.
    pub(crate) fn await_after(&self, job: u64, attempt: u32, ranks: usize) -> Vec<Life> {
        await_some(&format!("job {job} runs {ranks} ranks after attempt {attempt}"), || {
            let latest = self.lives(job).last()?.attempt;
            let lives = self.attempt(job, latest);
            (latest > attempt && lives.len() >= ranks).then_some(lives)
        })
    }

    /// Waits until nothing of an attempt lives.
    pub(crate) fn await_end(&self, job: u64, attempt: u32) -> Vec<Life> {
        await_some(&format!("attempt {attempt} of job {job} has ended"), || {
            Some(self.attempt(job, attempt)).filter(|all| all.iter().all(|life| !life.lives))
        })
    }

    /// Has an attempt save a checkpoint, and waits until its machine has the report; the step.
    pub(crate) fn save(&self, job: u64, attempt: u32) -> u64 {
        let saved = || self.attempt(job, attempt)[0].saved;
        let before = saved();
        self.order(job, attempt, "save");
        let what = format!("attempt {attempt} of job {job} has saved a checkpoint");
        await_some(&what, || Some(saved()).filter(|step| *step > before))
    }

    /// Tells the ranks of an attempt what to do.
    pub(crate) fn order(&self, job: u64, attempt: u32, order: &str) {
        let part = self.0.join("part-order");
        fs::write(&part, order).expect("a file can be written");
        fs::rename(part, self.0.join(format!("{job}.{attempt}.order"))).expect("it is there");
    }
}
