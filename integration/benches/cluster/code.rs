//! What it costs to bring a directory along: 2,000 files with 50 MB, from `yard run` to the end of
//! a job that does nothing, beside `rsync` of the same files on one machine. Then what the first
//! and the next jobs take that install packages, and that have an input copied.
//!
//! Prints figures, one per line: `name value unit`.

use crate::world::World;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const FILES: usize = 2_000;
const FILE_BYTES: usize = 25_000;
/// What a job asks for that computes a little.
const PACKAGES: &str = "numpy==2.4.6\npandas==3.1.2\n";
/// An input that nodes copy.
const INPUT_BYTES: usize = 1_000_000_000;
/// The middle one counts.
const ROUNDS: usize = 5;

/// Measures, and prints.
pub(crate) fn run() {
    let world = World::start_with(1, 3);
    let code = world.scratch().join("code");
    write(&code);
    let directory = code.display().to_string();
    let with = ["run", "--code", &directory, "--", "true"];
    print("run_first", time(|| drop(world.yard(&with))));
    // What changed within the last two seconds is read again.
    std::thread::sleep(std::time::Duration::from_secs(3));
    world.yard(&with);
    print("run_unchanged", middle(|_| drop(world.yard(&with))));
    let change = |round: usize| {
        std::fs::write(code.join("d1/f1"), format!("round {round}")).expect("there is room");
        world.yard(&with);
    };
    print("run_one_changed", middle(change));
    print("run_without_code", middle(|_| drop(world.yard(&["run", "--", "true"]))));
    let copy = world.scratch().join("copy").display().to_string();
    let rsync = || {
        let words = ["-a", &format!("{directory}/"), &copy];
        let ran = Command::new("rsync").args(words).status();
        assert!(ran.is_ok_and(|ran| ran.success()), "rsync is needed to compare with");
    };
    print("rsync_first", time(rsync));
    print("rsync_unchanged", middle(|_| rsync()));
    packages(&world);
    input(&world);
}

/// What jobs with the same packages take, from the index that pip knows.
fn packages(world: &World) {
    let code = world.scratch().join("packages");
    std::fs::create_dir_all(&code).expect("there is room");
    std::fs::write(code.join("requirements.txt"), PACKAGES).expect("there is room");
    let directory = code.display().to_string();
    let size = ["run", "--cpus", "1", "--memory", "2GiB", "--code", &directory];
    let packages = ["--set", "python=requirements.txt", "--", "python", "-c", ""];
    let run = || drop(world.yard(&[&size[..], &packages].concat()));
    print("packages_first", time(run));
    print("packages_again", middle(|_| run()));
}

/// What jobs take that read the same copy of an input.
fn input(world: &World) {
    let data = world.scratch().join("data");
    let file = world.scratch().join("input.yaml");
    std::fs::write(&data, vec![7; INPUT_BYTES]).expect("there is room");
    let job = format!(
        "resources: {{cpus: 1, memory: 256MiB}}\n\
         inputs: {{data: {{path: {data:?}, cache: true}}}}\ncommand: 'true'\n"
    );
    std::fs::write(&file, job).expect("there is room");
    let file = file.display().to_string();
    let run = || drop(world.yard(&["run", &file]));
    print("input_first", time(run));
    print("input_again", middle(|_| run()));
}

/// Files that no compression and no memory of another run helps with.
fn write(code: &Path) {
    let mut number = u64::from(std::process::id()) | 1;
    for file in 0..FILES {
        let folder = code.join(format!("d{}", file % 40));
        std::fs::create_dir_all(&folder).expect("there is room");
        let next = |_| {
            number = number.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (number >> 56) as u8
        };
        let bytes: Vec<u8> = (0..FILE_BYTES).map(next).collect();
        std::fs::write(folder.join(format!("f{file}")), bytes).expect("there is room");
    }
}

fn time(run: impl FnOnce()) -> f64 {
    let began = Instant::now();
    run();
    began.elapsed().as_secs_f64() * 1e3
}

fn middle(mut run: impl FnMut(usize)) -> f64 {
    let mut took: Vec<f64> = (0..ROUNDS).map(|round| time(|| run(round))).collect();
    took.sort_by(f64::total_cmp);
    took[ROUNDS / 2]
}

fn print(name: &str, ms: f64) {
    println!("{name} {ms:.0} ms");
}
