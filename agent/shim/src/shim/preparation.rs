//! Preparing: takes the steps of [`crate::prepare`], and is ready when all of them have succeeded.
//!
//! Their programs are in no record: if the shim dies, what there is of them is found by its group
//! or its mark, as is what ranks leave behind.

use super::ShimError;
use super::message::FromShim;
use super::record::Entry;
use super::run::Shim;
use super::task::{cause_of, cause_of_start, start_piped};
use crate::prepare::{STEPS, StepProgram};
use std::io::Write;
use yard_agent_base::cgroup::{Lack, OutOfMemory};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::{EXIT_JOB_ERROR, PrepareError};
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::{explain, open_output};
use yard_agent_images::root::EXIT_NO_WORKDIR;
use yard_agent_sys as sys;
use yard_agent_sys::{StartError, StartStep, WaitResult, WaitStatus};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;

/// Steps that take longer are told.
pub(super) const LONG_MS: u64 = 500;

/// A program of a step: about to run, or running.
#[derive(Debug)]
pub(super) struct Preparation {
    /// The position of its step.
    at: usize,
    program: StepProgram,
    /// Whose output it writes: user and group.
    owner: (u32, u32),
    /// Its process; none: it has not started.
    pid: Option<i32>,
    /// When it started, by the boot clock.
    since_ms: u64,
    /// Whether the agent knows of it.
    is_told: bool,
    /// Whether it has taken too long.
    is_late: bool,
    /// What the kernel had done for lack of memory before it started.
    out_of_memory: OutOfMemory,
    status: Option<WaitStatus>,
}

impl Preparation {
    fn new(at: usize, program: StepProgram, owner: (u32, u32)) -> Preparation {
        Preparation {
            at,
            program,
            owner,
            pid: None,
            since_ms: 0,
            is_told: false,
            is_late: false,
            out_of_memory: OutOfMemory::default(),
            status: None,
        }
    }

    /// Whether this is its process, and has not been reaped.
    pub(super) fn is(&self, pid: i32) -> bool {
        self.pid == Some(pid) && self.status.is_none()
    }

    /// Whether it has begun.
    pub(super) fn has_started(&self) -> bool {
        self.pid.is_some()
    }

    /// When it has taken too long.
    fn until_ms(&self) -> u64 {
        self.since_ms.saturating_add(self.program.timeout_ms)
    }

    /// When it is to be looked at by itself.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let runs = self.pid.is_some() && self.status.is_none() && !self.is_late;
        let told_ms = if self.is_told { u64::MAX } else { self.since_ms.saturating_add(LONG_MS) };
        runs.then(|| self.until_ms().min(told_ms))
    }

    /// There is a new agent, which does not know.
    pub(super) fn tell_again(&mut self) {
        self.is_told = false;
    }

    /// Says for people why it failed, behind what it wrote itself.
    fn note(&self, text: &str) {
        // The cause is told in any case.
        let errors = open_output(&self.program.process.streams[1], self.owner);
        let _ = errors.and_then(|mut file| writeln!(file, "{text}"));
    }
}

impl Shim {
    /// Takes the steps from one on: to the end, or up to one with a program, which the loop starts.
    pub(super) fn prepare_from(&mut self, first: usize) -> Result<(), ShimError> {
        for (at, step) in STEPS.iter().enumerate().skip(first) {
            if step.is_of_gang() && self.enters_barrier(at) {
                return self.hear_gang();
            }
            let Some(sandbox) = &mut self.sandbox else { return Ok(()) };
            let since_ms = sys::boot_ms();
            match step.prepare(sandbox).and_then(|()| step.program(sandbox)) {
                Ok(None) => log_long(at, since_ms),
                Ok(Some(program)) => {
                    self.preparation = Some(Preparation::new(at, program, sandbox.owner()));
                    return Ok(());
                }
                Err(error) => return self.refuse_and_explain(&error),
            }
        }
        self.journal.write(&Entry::Prepared)?;
        self.journal.report(FromShim::Prepared);
        if let Some(sandbox) = &mut self.sandbox {
            sandbox.choose_starter();
        }
        self.start_pmix_ahead();
        Ok(())
    }

    /// Nothing will run, for this reason, which people find beside the output.
    pub(super) fn refuse_and_explain(&mut self, error: &PrepareError) -> Result<(), ShimError> {
        // Its kind alone does not say which value was wrong.
        if let Some(sandbox) = &self.sandbox
            && let Some((task, attempt)) = sandbox.orders.chain.tasks().next()
        {
            explain(&sandbox.log_directory(task, attempt), &error.to_string());
        }
        self.refuse(error)
    }

    /// Nothing will run, for this reason.
    pub(super) fn refuse(&mut self, error: &PrepareError) -> Result<(), ShimError> {
        log(format_args!("{error}"));
        self.preparation_failed(error.cause())
    }

    /// Takes in that its program has ended.
    pub(super) fn look_at_preparation(&mut self) -> Result<(), ShimError> {
        let Some(preparation) = &mut self.preparation else { return Ok(()) };
        let Some(pid) = preparation.pid.filter(|_| preparation.status.is_none()) else {
            return Ok(());
        };
        if let WaitResult::Ended(_, status) = sys::wait(Some(pid), true).map_err(ShimError::Wait)? {
            preparation.status = Some(status);
        }
        Ok(())
    }

    /// Does what is due: the start of the program, its end.
    pub(super) fn go_on_preparing(&mut self) -> Result<(), ShimError> {
        let is_stopped = self.journal.is_stopping();
        let Some(preparation) = &mut self.preparation else { return Ok(()) };
        if !preparation.has_started() {
            if is_stopped {
                self.preparation = None;
                return Ok(());
            }
            return self.start_preparing();
        }
        let Some(status) = preparation.status else {
            if !preparation.is_late && sys::boot_ms() >= preparation.until_ms() {
                preparation.is_late = true;
                self.is_killing = true;
            }
            self.tell_long_step();
            return Ok(());
        };
        if !self.is_empty() {
            self.is_killing = true;
            return Ok(());
        }
        self.pipes.finish();
        // Under a stop nobody waits for how it ended.
        match self.preparation.take() {
            Some(over) if !is_stopped => self.preparation_over(&over, status),
            _ => Ok(()),
        }
    }

    /// Tells which step takes its time. Of quick ones nobody hears: each would wake the agent.
    fn tell_long_step(&mut self) {
        let Some(preparation) = self.preparation.as_mut().filter(|one| !one.is_told) else {
            return;
        };
        let for_ms = sys::boot_ms().saturating_sub(preparation.since_ms);
        if for_ms >= LONG_MS {
            preparation.is_told = true;
            let since_ms = sys::wall_ms().saturating_sub(for_ms);
            let name = STEPS[preparation.at].name().to_string();
            self.journal.report(FromShim::Preparing(name, since_ms));
        }
    }

    fn start_preparing(&mut self) -> Result<(), ShimError> {
        let lease = self.lease.as_ref().and_then(LeaseFile::read);
        let strict_ms = lease.map_or(0, |lease| lease.strict_ms);
        let (Some(sandbox), Some(preparation)) = (&mut self.sandbox, &mut self.preparation) else {
            return Ok(());
        };
        if sys::boot_ms() >= strict_ms {
            self.waits_for_lease = true;
            return Ok(());
        }
        preparation.out_of_memory = sandbox.group.out_of_memory();
        let program = &preparation.program;
        match start_piped(sandbox, &program.process, None, strict_ms, &mut self.pipes) {
            Ok(pid) => {
                self.waits_for_lease = false;
                (preparation.pid, preparation.since_ms) = (Some(pid), sys::boot_ms());
                Ok(())
            }
            Err(StartError { step: StartStep::Deadline, .. }) => {
                self.waits_for_lease = true;
                Ok(())
            }
            Err(_) if STEPS[preparation.at].answer(sandbox).is_some() => {
                let next = preparation.at + 1;
                (self.preparation, self.waits_for_lease) = (None, false);
                self.continue_preparing(next)
            }
            Err(error) => {
                let cause = match cause_of_start(error) {
                    ExitCause::StartFailed(_) => ExitCause::PrepareFailed(program.step),
                    cause => cause,
                };
                let system = std::io::Error::from_raw_os_error(error.errno);
                let fix = sandbox.start_fix(&program.process, error.errno);
                preparation.note(&format!("{} did not start: {system}{fix}", program.name));
                self.preparation_failed(cause)
            }
        }
    }

    fn preparation_over(
        &mut self,
        over: &Preparation,
        status: WaitStatus,
    ) -> Result<(), ShimError> {
        let cause = cause_of(status);
        let has_succeeded = cause.is_success() && !over.is_late;
        let answer = self.sandbox.as_mut().and_then(|sandbox| STEPS[over.at].answer(sandbox));
        if answer.map(|answer| *answer = has_succeeded).is_some() || has_succeeded {
            log_long(over.at, over.since_ms);
            // A program that was killed for its timeout is gone; the next one must not be killed.
            self.is_killing &= !over.is_late;
            return self.continue_preparing(over.at + 1);
        }
        let counted = self.sandbox.as_ref().map(|sandbox| sandbox.group.out_of_memory());
        let killed = matches!(cause, ExitCause::Signaled(9) | ExitCause::Exited(137));
        let lack = counted.unwrap_or_default().since(over.out_of_memory).filter(|_| killed);
        let name = over.program.name;
        match lack {
            _ if over.is_late => over.note(&over.program.late),
            Some(Lack::Machine) => {
                over.note(&format!("{name} was killed: the node ran out of memory"));
            }
            Some(Lack::Limit) => {
                over.note(&format!("{name} ran out of memory: raise resources.memory"));
            }
            None if over.program.explains => {}
            None => over.note(&format!("{name} failed: {cause:#}")),
        }
        let of_node = self.sandbox.as_ref().zip(lack).map(|(sandbox, lack)| sandbox.cause_of(lack));
        let of_node = of_node.filter(|cause| *cause == ExitCause::NodeOutOfMemory && !over.is_late);
        let step = failed_step(over.program.step, over.is_late, cause, lack);
        self.preparation_failed(of_node.unwrap_or(ExitCause::PrepareFailed(step)))
    }

    fn continue_preparing(&mut self, next: usize) -> Result<(), ShimError> {
        self.prepare_from(next)?;
        if self.preparation.is_some() { self.start_preparing() } else { Ok(()) }
    }

    fn preparation_failed(&mut self, cause: ExitCause) -> Result<(), ShimError> {
        (self.preparation, self.waits_for_lease) = (None, false);
        let cause = self.cause_unless_shut_down(cause);
        self.on_prepare_failed(cause)
    }
}

/// What has failed. What follows from the job itself is its setup: no other try changes it.
fn failed_step(
    step: PrepareStep,
    is_late: bool,
    cause: ExitCause,
    lack: Option<Lack>,
) -> PrepareStep {
    let is_mistake = !is_late && cause == ExitCause::Exited(EXIT_JOB_ERROR.into());
    let lacks_workdir = !is_late && cause == ExitCause::Exited(EXIT_NO_WORKDIR.into());
    match step {
        PrepareStep::Mount | PrepareStep::Code if is_mistake => PrepareStep::Setup,
        PrepareStep::Image if is_mistake => PrepareStep::ImageRefused,
        PrepareStep::Image if lacks_workdir => PrepareStep::Workdir,
        // Packages are installed in the time and the memory that the job gives them.
        PrepareStep::Code if is_late || lack == Some(Lack::Limit) => PrepareStep::Setup,
        step => step,
    }
}

/// Says which step has taken its time.
fn log_long(at: usize, since_ms: u64) {
    let took_ms = sys::boot_ms().saturating_sub(since_ms);
    if took_ms >= LONG_MS {
        log(format_args!("preparing: {} took {took_ms} ms", STEPS[at].name()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_that_the_job_gives_too_little_are_not_tried_again() {
        let (killed, mistake) = (ExitCause::Signaled(9), ExitCause::Exited(EXIT_JOB_ERROR.into()));
        let (limit, machine) = (Some(Lack::Limit), Some(Lack::Machine));
        let (code, mount, setup) = (PrepareStep::Code, PrepareStep::Mount, PrepareStep::Setup);
        for (step, is_late, cause, lack, failed) in [
            (code, false, killed, limit, setup),
            (code, true, killed, None, setup),
            (code, false, mistake, None, setup),
            (code, false, killed, machine, code),
            (code, false, killed, None, code),
            (mount, false, mistake, None, setup),
            (mount, true, killed, None, mount),
        ] {
            assert_eq!(failed_step(step, is_late, cause, lack), failed, "{step:?} {cause:?}");
        }
    }
}
