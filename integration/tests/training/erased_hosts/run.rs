//! One job, and the power-offs of its hosts.
//!
//! `stall.c` blocks the job in the middle of a chosen save. This *stall* keeps a short training run
//! from finishing before the last power-off, even on a fast machine. Each power-off begins while
//! the job is stalled, and moves the stall to a later save.

use super::program::Program;
use crate::multi_host::hosts::MultiHostCluster;
use crate::seeded_rng::SeededRng;
use crate::training::{path_in_crate, pytorch_settings, wait_until};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use yard_common::spec::policy::Checkpoint;

/// One power-off moves the stall forward by at most this many saves.
pub(super) const SAVES_PER_POWER_OFF_MAX: u64 = 4;
/// The longest random delay before a power-off. It is long enough for a few saves, and for the
/// scan, capture, copy and upload that follow.
const RANDOM_DELAY_MS_MAX: u64 = 2_000;
/// The size of a file that each rank puts next to its checkpoints, so that a copy over a slow link
/// takes eight seconds.
const BALLAST_BYTES: u64 = 2 << 20;
const SLOW_LINK_MBIT_PER_S: u32 = 2;
const FAST_LINK_MBIT_PER_S: u32 = 10_000;
const POLL_INTERVAL_MS: u64 = 200;

/// The file on each host's disk to which a rank appends the step from which it resumes.
const RESUME_STEPS_FILE: &str = "resume-steps";
/// The file on each host's disk to which `stall.c` appends the path of the first checkpoint file
/// that a process writes.
const FIRST_WRITES_FILE: &str = "first-writes";
/// The file on each host's disk from which `stall.c` reads where to stall.
const STALL_RULE_FILE: &str = "stall-rule";
/// A pattern for [`Run::move_stall_to`] that matches every file of the save's checkpoint.
const ANY_CHECKPOINT_FILE: &str = "{}";

/// When a host is powered off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// When the host has written half of a checkpoint file.
    DuringSave,
    /// While a part is being copied from or to the host.
    DuringCopy,
    /// While the safe checkpoint is not durable, so that only the other host's copies remain.
    DuringUpload,
    /// After a random delay, during which the job runs.
    Random,
    /// Like `Random`, but all hosts are powered off, and only once a checkpoint is durable.
    RandomOnAllHosts,
}

/// The steps that `yard show` prints; 0 stands for none.
#[derive(Clone, Copy, Debug, Default)]
struct ShownSteps {
    copying: u64,
    safe: u64,
    durable: u64,
}

pub(super) struct Run<'a> {
    hosts: &'a mut MultiHostCluster,
    program: &'a Program,
    job_id: String,
    /// The number of the save in which the job stalls.
    stalled_save: u64,
    /// The number of stall rules so far. Each has its own *flag file*, which appears on a host when
    /// a rank stalls there.
    rule_count: u32,
    /// The last step that was shown as safe.
    safe_step: u64,
    /// The hosts that had a copy of `safe_step`, and have not been erased since.
    hosts_with_safe_step: Vec<u8>,
    /// The lowest step from which the current attempt may resume.
    required_step: u64,
}

impl<'a> Run<'a> {
    pub(super) fn submit(
        hosts: &'a mut MultiHostCluster,
        program: &'a Program,
        save_count: u64,
        stalled_save: Option<u64>,
    ) -> Run<'a> {
        let mut run = Run {
            hosts,
            program,
            job_id: String::new(),
            stalled_save: 0,
            rule_count: 0,
            safe_step: 0,
            hosts_with_safe_step: Vec::new(),
            required_step: 0,
        };
        run.prepare_disks();
        if let Some(save) = stalled_save {
            run.move_stall_to(save, ANY_CHECKPOINT_FILE);
        }
        let disk = run.hosts.own_disk_path().display().to_string();
        let script = format!(
            "echo $YARD_RESUME_STEP >>{disk}/{RESUME_STEPS_FILE}; \
             head -c {BALLAST_BYTES} /dev/urandom >$YARD_CHECKPOINT_DIR/ballast; \
             LD_PRELOAD={disk}/stall.so exec {}",
            (program.command)(save_count)
        );
        let mut settings = vec![
            format!("command={}", Value::from(script)),
            format!("env.STALL_RULE={disk}/{STALL_RULE_FILE}"),
            format!("env.STALL_FIRST_WRITES={disk}/{FIRST_WRITES_FILE}"),
            "retry.backoff=0s..0s".into(),
            // A stalled rank does not react to the stop signal.
            "stop.grace=1s".into(),
        ];
        settings.extend(program.settings.iter().map(ToString::to_string));
        if program.needs_pytorch {
            settings.extend(pytorch_settings());
        }
        let job_file = path_in_crate(program.job_file).display().to_string();
        let set_flags = settings.iter().flat_map(|setting| ["--set", setting]);
        let args: Vec<&str> =
            ["submit", &job_file, "--cpus", "0.5"].into_iter().chain(set_flags).collect();
        run.job_id = run.hosts.yard(&args).run_ok().stdout.trim().into();
        run
    }

    /// Powers hosts off at `moment`, erases their disks, and has them join as new nodes.
    pub(super) fn power_off(&mut self, moment: Moment, rng: &mut SeededRng) {
        self.await_stall();
        let resume_step = self.check_resume_step();
        let random_host = rng.in_range(1, 3) as u8;
        let mut victims = vec![random_host];
        match moment {
            Moment::DuringSave => {
                let file = rng.choose(self.program.files_to_interrupt).expect("it has files");
                self.move_stall_to(self.stalled_save + 1, file);
                victims = vec![self.await_stall()];
                std::thread::sleep(Duration::from_millis(rng.in_range(0, RANDOM_DELAY_MS_MAX)));
            }
            Moment::DuringCopy => self.await_partial_copy(),
            Moment::DuringUpload => {
                let step = self.save_over_slow_links();
                self.await_steps("the checkpoint is safe", |steps| steps.safe == step);
            }
            Moment::Random | Moment::RandomOnAllHosts => {
                if moment == Moment::RandomOnAllHosts {
                    self.await_steps("a checkpoint is durable", |steps| steps.durable > 0);
                    victims = self.hosts.host_numbers().collect();
                }
                self.move_stall_to(
                    self.stalled_save + SAVES_PER_POWER_OFF_MAX - 1,
                    ANY_CHECKPOINT_FILE,
                );
                std::thread::sleep(Duration::from_millis(rng.in_range(0, RANDOM_DELAY_MS_MAX)));
            }
        }
        victims.iter().for_each(|host| self.hosts.switch_host_off(*host));
        let steps = self.shown_steps();
        // Check that the power-off did not miss its moment. A stalled save cannot finish, so
        // `DuringSave` needs no check.
        match moment {
            Moment::DuringCopy => assert!(steps.copying > steps.safe, "too late: {steps:?}"),
            Moment::DuringUpload => assert!(steps.safe > steps.durable, "too late: {steps:?}"),
            Moment::DuringSave | Moment::Random | Moment::RandomOnAllHosts => {}
        }
        self.update_required_step(steps, resume_step, &victims);
        eprintln!(
            "{}: resumed at step {resume_step}; hosts {victims:?} off {moment:?} at {steps:?}",
            self.program.name
        );
        self.replace_hosts(&victims, rng);
    }

    /// Lets the job finish, and returns the directory of its downloaded weights.
    pub(super) fn finish(mut self) -> PathBuf {
        let unreachable_save = u64::from(u32::MAX);
        self.move_stall_to(unreachable_save, ANY_CHECKPOINT_FILE);
        let has_succeeded = || self.details()["state"] == "Succeeded";
        wait_until("the job has succeeded", /* poll_interval_ms */ 1_000, has_succeeded);
        self.check_resume_step();
        let source = format!("{}:{}", self.job_id, self.program.result_name);
        let destination = format!("download-{}", self.job_id);
        self.hosts.yard(&["files", "get", &source, &destination]).run_ok();
        self.hosts.home.work_dir().join(destination)
    }

    /// The JSON of `yard show`. Panics if the job has failed.
    fn details(&self) -> Value {
        let details = self.hosts.yard(&["show", &self.job_id, "-o", "json"]).run_ok().json();
        assert!(details["state"] != "Failed", "the job has failed");
        details
    }

    fn shown_steps(&self) -> ShownSteps {
        let details = self.details();
        let step = |field: &str| details["managed_checkpoints"][field].as_u64().unwrap_or(0);
        ShownSteps {
            copying: step("copying_step"),
            safe: step("safe_step"),
            durable: step("durable_step"),
        }
    }

    fn await_steps(&self, description: &str, condition: impl Fn(ShownSteps) -> bool) {
        wait_until(description, POLL_INTERVAL_MS, || condition(self.shown_steps()));
    }

    /// Installs the stall library on all hosts, and deletes the records of earlier attempts.
    fn prepare_disks(&self) {
        for disk in self.hosts.host_numbers().map(|host| self.hosts.disk(host)) {
            if !disk.join("stall.so").exists() {
                fs::copy(self.hosts.home.path("stall.so"), disk.join("stall.so"))
                    .expect("a file can be copied");
            }
            for record in [RESUME_STEPS_FILE, FIRST_WRITES_FILE] {
                fs::write(disk.join(record), "").expect("a file can be written");
            }
        }
    }

    /// Lets the job continue until it writes `file` in the save with the number `save`. In `file`,
    /// `{}` stands for the checkpoint's name.
    fn move_stall_to(&mut self, save: u64, file: &str) {
        self.stalled_save = save;
        self.rule_count += 1;
        let checkpoint = (self.program.checkpoint_name)(save);
        // A name without `{}`, such as `last.ckpt`, is written by every save. The rule must then
        // apply only once the first file of the chosen save exists.
        let name_that_must_exist = if file.contains("{}") { "" } else { &checkpoint };
        // The top of `stall.c` describes the three lines of a rule.
        let rule = format!(
            "{}\n{}/{name_that_must_exist}\n{}\n",
            file.replace("{}", &checkpoint),
            Checkpoint::MANAGED_DIR,
            self.hosts.own_disk_path().join(self.stall_flag_name()).display()
        );
        // A stalled rank continues as soon as its host has the new rule. But it cannot reach the
        // new stall before all hosts have the rule, because its next step needs the other rank.
        for disk in self.hosts.host_numbers().map(|host| self.hosts.disk(host)) {
            fs::write(disk.join("new-rule"), &rule).expect("a file can be written");
            fs::rename(disk.join("new-rule"), disk.join(STALL_RULE_FILE))
                .expect("a file can be renamed");
        }
    }

    fn stall_flag_name(&self) -> String {
        format!("stalled-{}", self.rule_count)
    }

    /// Waits until a rank has written half of the stalled file, and returns its host.
    fn await_stall(&self) -> u8 {
        let is_stalled = |host: &u8| self.hosts.disk(*host).join(self.stall_flag_name()).exists();
        let mut poll_count = 0_u32;
        wait_until("the job stalls in a save", /* poll_interval_ms */ 20, || {
            poll_count += 1;
            if poll_count.is_multiple_of(100) {
                assert!(self.details()["state"] != "Succeeded", "the job did not stall");
            }
            self.hosts.host_numbers().any(|host| is_stalled(&host))
        });
        self.hosts.host_numbers().find(is_stalled).expect("a flag file is never deleted")
    }

    /// Checks the step from which the current attempt has resumed, and returns that step.
    fn check_resume_step(&self) -> u64 {
        let read_records = |name: &str| -> String {
            let files = self.hosts.host_numbers().map(|host| self.hosts.disk(host).join(name));
            files.map(|file| fs::read_to_string(file).expect("the record exists")).collect()
        };
        let records = read_records(RESUME_STEPS_FILE);
        let steps: Vec<u64> = records.lines().map(|line| line.parse().expect("a step")).collect();
        let step = steps[0];
        assert_eq!(steps, [step; 2], "each rank must start once");
        let required_step = self.required_step;
        assert!(step >= required_step, "step {required_step} was lost");
        // A program that ignored its checkpoint would reach the same weights, so also check which
        // checkpoint it wrote first. Lightning may resume a few saves after `step`, because it can
        // overwrite `last.ckpt` after that file was reported and before it is captured.
        let next_save = step / self.program.steps_per_save + 1;
        let next_saves = next_save..=next_save + SAVES_PER_POWER_OFF_MAX;
        let mut next_checkpoints = next_saves.map(self.program.checkpoint_name);
        let first_writes = read_records(FIRST_WRITES_FILE);
        let has_resumed = next_checkpoints.any(|name| first_writes.contains(&name));
        assert!(has_resumed, "after step {step}, the job first wrote {first_writes}");
        step
    }

    /// Waits until all earlier checkpoints are durable, slows the links down, and lets the job
    /// finish the stalled save. Returns the step of that save.
    fn save_over_slow_links(&mut self) -> u64 {
        let step = self.stalled_save * self.program.steps_per_save;
        let previous_step = step - self.program.steps_per_save;
        self.await_steps("the previous save is durable", |steps| steps.durable == previous_step);
        for host in self.hosts.host_numbers() {
            self.change_ballast(host);
            self.hosts.network.limit_bandwidth(self.hosts.host_machine(host), SLOW_LINK_MBIT_PER_S);
        }
        self.move_stall_to(self.stalled_save + 1, ANY_CHECKPOINT_FILE);
        step
    }

    /// A copy skips a file that the previous checkpoint has too.
    fn change_ballast(&self, host: u8) {
        let mut find = Command::new("find");
        find.arg(self.hosts.disk(host)).args(["-name", "ballast", "-not", "-path", "*/resume/*"]);
        let paths = String::from_utf8(find.output().expect("find runs").stdout).expect("UTF-8");
        assert!(!paths.is_empty(), "host {host} has no ballast");
        for path in paths.lines() {
            let file = fs::File::options().write(true).open(path).expect("the ballast exists");
            file.write_all_at(&self.stalled_save.to_le_bytes(), 0).expect("it can be written");
        }
    }

    /// Lets the job save, and waits until the hosts have sent a small share of their parts.
    fn await_partial_copy(&mut self) {
        self.save_over_slow_links();
        let hosts = &*self.hosts;
        let sent_mib = || {
            hosts.host_numbers().map(|host| hosts.sent_mib(hosts.host_machine(host))).sum::<f64>()
        };
        let mib_before = sent_mib();
        wait_until(
            "a copy has begun",
            /* poll_interval_ms */ 100,
            || sent_mib() > mib_before + 0.5,
        );
    }

    /// Records the step that must survive a power-off. With two hosts, each has all parts of a
    /// checkpoint when it becomes safe. A host that joins later may have none.
    fn update_required_step(&mut self, steps: ShownSteps, resume_step: u64, victims: &[u8]) {
        if steps.safe > resume_step && steps.safe != self.safe_step {
            self.safe_step = steps.safe;
            self.hosts_with_safe_step = self.hosts.host_numbers().collect();
        }
        self.hosts_with_safe_step.retain(|host| !victims.contains(host));
        let surviving_step = if self.hosts_with_safe_step.is_empty() { 0 } else { self.safe_step };
        self.required_step = surviving_step.max(steps.durable);
    }

    /// Runs `yard node COMMAND` for each node, and retries until it succeeds. For example, `rm` is
    /// refused while the node still has an attempt.
    fn run_node_command(&self, command: &str, nodes: &[String]) {
        for node in nodes {
            wait_until(&format!("`yard node {command} {node}` succeeds"), POLL_INTERVAL_MS, || {
                self.hosts.yard(&["node", command, node, "--yes"]).run().exit_code == 0
            });
        }
    }

    fn replace_hosts(&mut self, victims: &[u8], rng: &mut SeededRng) {
        let mut nodes = Vec::new();
        for host in victims {
            wait_until("the host is unreachable", POLL_INTERVAL_MS, || !self.hosts.is_up(*host));
            nodes.push(self.hosts.node_name(*host));
            self.hosts.erase_disk(*host);
        }
        // An operator may remove lost nodes, or leave them in the list. If most nodes are
        // unreachable, the cluster assumes a partition until they are confirmed dead.
        let should_remove = rng.in_range(0, 2) == 0;
        if should_remove || victims.len() > 1 {
            self.run_node_command("confirm-dead", &nodes);
        }
        if should_remove {
            self.run_node_command("rm", &nodes);
        }
        self.prepare_disks();
        self.move_stall_to(self.stalled_save + 1, ANY_CHECKPOINT_FILE);
        for host in self.hosts.host_numbers() {
            if victims.contains(&host) {
                self.hosts.switch_erased_host_on(host);
            } else {
                let machine = self.hosts.host_machine(host);
                self.hosts.network.limit_bandwidth(machine, FAST_LINK_MBIT_PER_S);
            }
        }
    }
}

impl Drop for Run<'_> {
    /// Prints the job's status if the test has failed.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for command in [&["show"][..], &["why"], &["show", "--attempts"], &["logs", "--rank=all"]] {
            eprintln!("{}", self.hosts.yard(&[command, &[&self.job_id]].concat()).run());
        }
    }
}
