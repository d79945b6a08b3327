//! One trial: jobs run, a fault strikes their hosts, the jobs run again, and the fault is mended.

use super::Fleet;
use super::witness::{Life, now_ms, overlap_ms};
use crate::world::await_true;
use crate::world::process::Process;
use std::time::Duration;

/// The code with which the attempt that counts ends. One that was replaced ends with 0.
const CODE: i32 = 7;

/// What happens to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It is switched off.
    Off,
    /// It is switched off and on.
    Reboot,
    /// It stands still until its job runs elsewhere.
    Freeze,
    /// Nothing comes to it, and nothing from it.
    Cut,
    /// Nothing comes to it.
    Deaf,
    /// Nothing comes from it.
    Mute,
    /// It reaches other hosts, and no coordinator.
    Unled,
}

/// What else dies at that moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Also {
    Nothing,
    /// The agent of the host, which is started again.
    Agent,
    /// The shims of the host.
    Shim,
    /// The process of the leader.
    Leader,
    /// The machine of the leader.
    LeaderOff,
}

/// What becomes of an attempt that is cut off, once the next one runs and it has reported another
/// checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Old {
    /// It runs until its machine ends it.
    Stays,
    /// It succeeds.
    Exits,
    /// The network comes back while it runs.
    Returns,
}

/// A plan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trial {
    pub(crate) fault: Fault,
    pub(crate) also: Also,
    pub(crate) old: Old,
    pub(crate) isolation: &'static str,
    /// Jobs that are struck at once.
    pub(crate) jobs: usize,
    /// Nodes of each, and how many of them are struck.
    pub(crate) gang: (usize, usize),
    /// The wait before the fault: it decides how old the last renewal is.
    pub(crate) phase_ms: u64,
}

/// What became of one job.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) old: Vec<Life>,
    pub(crate) new: Vec<Life>,
    /// The hosts that were struck.
    pub(crate) struck: Vec<u8>,
    /// From just before the fault until all ranks of the next attempt had begun.
    pub(crate) resumed_ms: f64,
    /// From just after the fault until the last stamp of the old attempt.
    pub(crate) lingered_ms: f64,
    pub(crate) overlap_ms: f64,
    /// What the cluster took from the old attempt, or did to the new one, that it should not have.
    pub(crate) wrongs: Vec<String>,
}

impl Outcome {
    /// How many hosts of the old attempt that were not struck the new one has.
    pub(crate) fn survivors_kept(&self) -> usize {
        let survivors = self.old.iter().filter(|old| !self.struck.contains(&old.host));
        survivors.filter(|old| self.new.iter().any(|new| new.host == old.host)).count()
    }
}

impl Trial {
    /// Of one `fenced` job on one host.
    pub(crate) fn of(fault: Fault, also: Also) -> Trial {
        let old = Old::Stays;
        let isolation = "fenced";
        Trial { fault, also, old, isolation, jobs: 1, gang: (1, 1), phase_ms: 0 }
    }

    /// Runs it on a fleet without jobs, and leaves it so.
    pub(crate) fn run(&self, fleet: &mut Fleet) -> Vec<Outcome> {
        let leader = fleet.await_whole();
        let (nodes, lost) = self.gang;
        let jobs = self.start(fleet);
        let hosts_of = |job: &u64| {
            fleet.witness.attempt(*job, 1).iter().take(lost).map(|life| life.host).collect()
        };
        let struck: Vec<Vec<u8>> = jobs.iter().map(hosts_of).collect();
        let publish = |job: &u64| {
            let step = fleet.witness.save(*job, 1);
            await_true("it is published", || fleet.job(*job)["checkpoint"]["step"] == step);
            step
        };
        let published: Vec<u64> = jobs.iter().map(publish).collect();
        let victims = self.victims(fleet, &struck.concat());
        std::thread::sleep(Duration::from_millis(self.phase_ms));

        let before_ms = now_ms();
        self.strike(fleet, &struck.concat(), leader, &victims);
        let after_ms = now_ms();
        let next = |job: &u64| fleet.witness.await_after(*job, 1, nodes)[0].attempt;
        let next: Vec<u32> = jobs.iter().map(next).collect();
        self.see_off(fleet, &jobs);
        self.mend(fleet, &struck.concat(), leader);
        // Until the hosts have told all that they know. One that booted may have got work again.
        let new = jobs.iter().zip(&next).flat_map(|(job, new)| fleet.witness.attempt(*job, *new));
        let busy: Vec<u8> = new.map(|life| life.host).collect();
        let idle: Vec<u8> = struck.concat().into_iter().filter(|it| !busy.contains(it)).collect();
        fleet.await_free(&idle);

        let outcome = |nth: usize| {
            let job = jobs[nth];
            let attempt = next[nth];
            let struck = struck[nth].clone();
            let old = fleet.witness.await_end(job, 1);
            let wrongs = wrongs(fleet, job, attempt, published[nth]);
            let new = fleet.witness.await_end(job, attempt);
            let latest = |times: Vec<f64>| times.into_iter().fold(f64::MIN, f64::max);
            let resumed_ms = latest(new.iter().map(|life| life.first_ms).collect()) - before_ms;
            let lingered_ms = latest(old.iter().map(|life| life.last_ms).collect()) - after_ms;
            let overlap_ms = overlap_ms(&old, &new);
            Outcome { old, new, struck, resumed_ms, lingered_ms, overlap_ms, wrongs }
        };
        (0..jobs.len()).map(outcome).collect()
    }

    /// Starts the jobs, and waits until they run.
    fn start(&self, fleet: &Fleet) -> Vec<u64> {
        let nodes = self.gang.0;
        // A gang gets the last hosts. The first ones it would get again without any repair.
        let spare = if nodes > 1 { fleet.hosts.numbers().len() - nodes * self.jobs } else { 0 };
        let of_spare = |verb: &str| {
            for host in 1..=spare {
                fleet.hosts.yard(&["node", verb, &format!("n{host}")]).ok();
            }
        };
        of_spare("drain");
        let lines = format!("nodes: {nodes}\nisolation: {}\n", self.isolation);
        // The worst that a rank can do where it is cut off is to go on.
        let stubborn = !matches!(self.fault, Fault::Off | Fault::Reboot);
        let jobs: Vec<u64> = (0..self.jobs).map(|_| fleet.submit(&lines, stubborn)).collect();
        jobs.iter().for_each(|job| drop(fleet.await_running(*job, nodes)));
        of_spare("undrain");
        jobs
    }

    /// The processes that die with the fault: looking for them takes time.
    fn victims(&self, fleet: &Fleet, struck: &[u8]) -> Vec<Process> {
        let hosts = struck.iter();
        match self.also {
            Also::Agent => hosts.map(|host| fleet.hosts.agent(*host)).collect(),
            Also::Shim => {
                let all = hosts.flat_map(|host| fleet.hosts.processes(*host));
                let shims: Vec<Process> = all.filter(|it| it.words().contains(" shim ")).collect();
                assert!(shims.len() >= struck.len(), "each rank has a shim");
                shims
            }
            Also::Nothing | Also::Leader | Also::LeaderOff => Vec::new(),
        }
    }

    fn strike(&self, fleet: &mut Fleet, struck: &[u8], leader: u8, victims: &[Process]) {
        let hosts = &mut fleet.hosts;
        let these: Vec<u8> = struck.iter().map(|host| hosts.machine(*host)).collect();
        let members: Vec<u8> = hosts.members().map(|member| hosts.member_machine(member)).collect();
        let all = hosts.network.machines();
        match self.fault {
            Fault::Off | Fault::Reboot => struck.iter().for_each(|host| hosts.switch_off(*host)),
            Fault::Freeze => these.iter().for_each(|machine| hosts.freeze(*machine)),
            Fault::Cut => hosts.network.switch_cuts(&[(&these, &all), (&all, &these)]),
            Fault::Deaf => hosts.network.switch_cuts(&[(&all, &these)]),
            Fault::Mute => hosts.network.switch_cuts(&[(&these, &all)]),
            Fault::Unled => hosts.network.switch_cuts(&[(&these, &members), (&members, &these)]),
        }
        match self.also {
            Also::Leader => hosts.kill_coordinator(leader),
            Also::LeaderOff => hosts.switch_coordinator_off(leader),
            Also::Nothing | Also::Agent | Also::Shim => victims.iter().for_each(|it| it.kill()),
        }
        if self.fault == Fault::Reboot {
            struck.iter().for_each(|host| hosts.switch_on(*host));
        }
    }

    /// Lets the old attempts do their worst.
    fn see_off(&self, fleet: &Fleet, jobs: &[u64]) {
        let is_cut = !matches!(self.fault, Fault::Off | Fault::Reboot | Fault::Freeze);
        let lives_on = is_cut && self.isolation == "fenced" && self.also != Also::Shim;
        for job in jobs.iter().filter(|_| lives_on) {
            fleet.witness.save(*job, 1);
        }
        for job in jobs.iter().filter(|_| self.old == Old::Exits) {
            fleet.witness.order(*job, 1, "exit 0");
        }
        for job in jobs.iter().filter(|_| self.old != Old::Returns && self.fault != Fault::Freeze) {
            fleet.witness.await_end(*job, 1);
        }
    }

    fn mend(&self, fleet: &mut Fleet, struck: &[u8], leader: u8) {
        let hosts = &mut fleet.hosts;
        match self.fault {
            Fault::Off => struck.iter().for_each(|host| hosts.switch_on(*host)),
            Fault::Reboot => {}
            Fault::Freeze => struck.iter().for_each(|host| hosts.thaw(hosts.machine(*host))),
            Fault::Cut | Fault::Deaf | Fault::Mute | Fault::Unled => hosts.network.switch_cuts(&[]),
        }
        match self.also {
            Also::Leader => hosts.start_coordinator(leader),
            Also::LeaderOff => hosts.switch_coordinator_on(leader),
            Also::Nothing | Also::Agent | Also::Shim => {}
        }
    }
}

/// Looks whether anything was believed of the old attempt, and ends the job.
fn wrongs(fleet: &Fleet, job: u64, attempt: u32, published: u64) -> Vec<String> {
    let new = fleet.witness.attempt(job, attempt);
    let mut wrongs = Vec::new();
    let shown = fleet.job(job);
    if shown["state"] != "Running" || shown["attempt"] != attempt {
        wrongs.push(format!("attempt {attempt} should run: {shown}"));
    }
    if shown["checkpoint"]["step"] != published || new.iter().any(|it| it.resumed != published) {
        wrongs.push(format!("step {published} should be the last checkpoint: {shown} {new:?}"));
    }
    let lives = fleet.witness.lives(job);
    if lives.iter().filter(|life| life.lives).count() != new.len() {
        wrongs.push(format!("attempt {attempt} alone should live: {lives:?}"));
    }
    let latest = lives.last().map_or(attempt, |life| life.attempt);
    let code = fleet.finish(job, latest, CODE);
    if code != CODE {
        wrongs.push(format!("the job ended with {code}, its last attempt with {CODE}"));
    }
    wrongs
}
