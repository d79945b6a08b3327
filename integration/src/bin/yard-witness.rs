//! A job for tests of faults. Every millisecond it stamps that it runs, into a file of its own in
//! the folder that it is given, where the cluster never looks. All hosts of a test share one
//! monotonic clock, so their stamps tell who ran when, and whether two ran at once.
//!
//! The file is called `JOB.ATTEMPT.RANK.NODE.FIRST`, with the time of the first stamp, and is
//! locked for as long as the witness lives. It holds five numbers of 8 bytes: the latest stamp and
//! the longest pause between two, in microseconds; the step that it began with, the last one that
//! it made, and the last one that it saved.
//!
//! It makes steps as a training does, and its first rank saves a checkpoint when it is asked to. It
//! obeys `JOB.ATTEMPT.order` in the same folder: `save`, or `exit CODE`.
#![forbid(unsafe_code)]

use rustix::time::{ClockId, clock_gettime};
use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const STAMP: Duration = Duration::from_millis(1);
const STEP: Duration = Duration::from_millis(100);
/// Where the numbers stand in the file.
const STAMPS_AT: u64 = 0;
const STEP_AT: u64 = 24;
const SAVED_AT: u64 = 32;

type Failure = Box<dyn Error>;

fn main() -> Result<(), Failure> {
    let first_us = now_us();
    let folder = PathBuf::from(std::env::args_os().nth(1).ok_or("usage: yard-witness FOLDER")?);
    let attempt = format!("{}.{}", variable("YARD_JOB_ID")?, variable("YARD_ATTEMPT")?);
    let rank = variable("YARD_RANK")?;
    let node = variable("YARD_NODE_NAME")?;
    let resumed: u64 = match variable("YARD_RESUME_FROM")?.as_str() {
        "" => 0,
        path => fs::read_to_string(path)?.parse()?,
    };
    // Whoever finds the file finds it whole, and locked.
    let name = format!("{attempt}.{rank}.{node}.{first_us}");
    let part = folder.join(format!("part-{name}"));
    let file = File::create(&part)?;
    file.lock()?;
    let numbers = [first_us, 0, resumed, resumed, 0];
    file.write_all_at(&numbers.map(u64::to_le_bytes).concat(), STAMPS_AT)?;
    fs::rename(part, folder.join(name))?;
    let stamps = file.try_clone()?;
    std::thread::spawn(move || {
        eprintln!("no more stamps: {}", stamp(&stamps, first_us));
        std::process::exit(1);
    });
    work(&file, resumed, rank == "0", &folder.join(format!("{attempt}.order")))
}

fn variable(name: &str) -> Result<String, Failure> {
    let missing = |_| format!("{name} is not set: run it as a job with checkpoints");
    Ok(std::env::var(name).map_err(missing)?)
}

fn now_us() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    (now.tv_sec * 1_000_000 + now.tv_nsec / 1_000).cast_unsigned()
}

fn stamp(file: &File, first_us: u64) -> std::io::Error {
    let mut last_us = first_us;
    let mut pause_us = 0;
    loop {
        let now_us = now_us();
        (last_us, pause_us) = (now_us, pause_us.max(now_us - last_us));
        let both = u128::from(pause_us) << 64 | u128::from(last_us);
        if let Err(failure) = file.write_all_at(&both.to_le_bytes(), STAMPS_AT) {
            return failure;
        }
        std::thread::sleep(STAMP);
    }
}

fn work(file: &File, mut step: u64, saves: bool, order: &Path) -> Result<(), Failure> {
    let request = PathBuf::from(variable("YARD_CHECKPOINT_REQUEST")?);
    loop {
        std::thread::sleep(STEP);
        step += 1;
        file.write_all_at(&step.to_le_bytes(), STEP_AT)?;
        let text = fs::read_to_string(order).unwrap_or_default();
        if let Some(code) = text.strip_prefix("exit ") {
            std::process::exit(code.parse()?);
        }
        let is_ordered = saves && text == "save" && fs::remove_file(order).is_ok();
        if (is_ordered || saves && request.exists()) && save(step)? {
            file.write_all_at(&step.to_le_bytes(), SAVED_AT)?;
        }
    }
}

/// Whether its machine took the report.
fn save(step: u64) -> Result<bool, Failure> {
    let step = step.to_string();
    let directory = variable("YARD_CHECKPOINT_DIR")?;
    let path = format!("{directory}/step-{step}");
    fs::write(&path, &step)?;
    let report = ["report", "--checkpoint", &path, "--step", &step];
    Ok(Command::new("yard").args(report).status()?.success())
}
