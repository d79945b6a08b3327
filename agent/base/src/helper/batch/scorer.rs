//! Scores a batch with the user's scoring program, and isolates its bad items by bisection.
//!
//! **Invariant:** an item is recorded as failed only if the program afterwards scores another item
//! successfully. So a broken program or node fails the worker, instead of marking all items as
//! failed.
//!
//! A program can stop working without exiting, as after a CUDA error. So if it also fails on an
//! item that it has scored before, it is restarted, and the failed item is tried again.

use super::program::Reply;
use super::{excerpt, io_error, log_to_stderr, report_warning};
use std::io;

/// How many times `ensure_program_works` restarts a program that has worked before. If the program
/// still scores no item, the worker fails.
const RESTARTS_MAX: usize = 3;

/// The user's program. Tests substitute one that starts no process.
pub(super) trait ScoringProgram {
    /// Sends items to the program, and waits for its reply. A crash or a timeout yields a failed
    /// reply; an I/O error means that the program cannot start or violates the protocol.
    fn score(&mut self, items: &[String]) -> io::Result<Reply>;
    /// Whether the next request goes to a new process, which has handled no request yet. That is
    /// the case at the start, and after a crash, a timeout or a restart.
    fn next_request_gets_new_process(&self) -> bool;
    /// Kills the program. The next request starts it again.
    fn kill(&mut self);
}

/// An item with its result, or with the reason for its failure. Each string is JSON.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ItemOutcome {
    pub(super) item: String,
    pub(super) result: Result<String, String>,
}

/// Returns a few items from across all batches of the job. They are sent to test the program.
type SampleItemsFn<'a> = dyn Fn() -> io::Result<Vec<String>> + 'a;

pub(super) struct Scorer<P> {
    /// How many times an item is retried if it fails when sent alone.
    item_retries_max: u32,
    pub(super) program: P,
    /// An item that the program has scored successfully. It is sent again to test whether the
    /// program still works.
    known_good_item: Option<String>,
    has_warned_of_restart: bool,
}

impl<P: ScoringProgram> Scorer<P> {
    pub(super) fn new(item_retries_max: u32, program: P) -> Scorer<P> {
        Scorer { item_retries_max, program, known_good_item: None, has_warned_of_restart: false }
    }

    /// Scores items, and returns one outcome per item, in order.
    pub(super) fn score(
        &mut self,
        items: &[String],
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<Vec<ItemOutcome>> {
        if let [item] = items {
            let result = self.score_alone(item, sample_items)?;
            if let Err(reason) = &result {
                log_to_stderr(format_args!("item {} failed: {}", excerpt(item), excerpt(reason)));
            }
            return Ok(vec![ItemOutcome { item: item.clone(), result }]);
        }
        let reason = match self.send(items)? {
            Ok(results) => {
                let pairs = items.iter().cloned().zip(results);
                let to_outcome = |(item, result)| ItemOutcome { item, result: Ok(result) };
                return Ok(pairs.map(to_outcome).collect());
            }
            Err(reason) => reason,
        };
        if self.known_good_item.is_none() {
            self.ensure_program_works(&reason, sample_items)?;
        }
        log_to_stderr(format_args!(
            "retrying {} items in halves: {}",
            items.len(),
            excerpt(&reason)
        ));
        let (first_half, second_half) = items.split_at(items.len() / 2);
        let mut outcomes = self.score(first_half, sample_items)?;
        outcomes.extend(self.score(second_half, sample_items)?);
        Ok(outcomes)
    }

    /// Scores one item, with retries. Returns its result, or the reason for its failure.
    fn score_alone(
        &mut self,
        item: &str,
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<Result<String, String>> {
        let mut has_tried_new_process = self.program.next_request_gets_new_process();
        let mut result = self.send_one(item)?;
        for _ in 0..self.item_retries_max {
            if result.is_err() {
                has_tried_new_process |= self.program.next_request_gets_new_process();
                result = self.send_one(item)?;
            }
        }
        let Err(reason) = result else { return Ok(result) };
        // If the same process can still score another item, this item is at fault.
        if !self.program.next_request_gets_new_process()
            && let Some(known_good_item) = self.known_good_item.clone()
            && self.send_one(&known_good_item)?.is_ok()
        {
            return Ok(Err(reason));
        }
        // The process has exited or no longer works. An earlier request may have caused that, so
        // the item gets at least one try in a new process.
        if !has_tried_new_process {
            self.restart_program(&reason);
            if let Ok(result) = self.send_one(item)? {
                return Ok(Ok(result));
            }
        }
        let has_recovered = self.ensure_program_works(&reason, sample_items)?;
        if has_recovered { self.send_one(item) } else { Ok(Err(reason)) }
    }

    /// Fails unless the program can score some item: the known good one, or a sample. Restarts the
    /// program if necessary. Returns true if the program has recovered: it had stopped working, or
    /// it has worked for the first time after a restart. `reason` is the failure that prompted the
    /// check.
    fn ensure_program_works(
        &mut self,
        reason: &str,
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<bool> {
        let has_worked = self.known_good_item.is_some();
        // A program that has never worked gets one restart too: its first item may have broken it.
        let restarts_max = if has_worked { RESTARTS_MAX } else { 1 };
        if let Some(item) = self.known_good_item.clone()
            && self.send_one(&item)?.is_ok()
        {
            return Ok(false);
        }
        let mut samples = sample_items()?;
        let mut new_process_count = 0;
        for round in 0..=restarts_max {
            // The known good item has just failed, so it is tried again only after a restart.
            let known_good_item = self.known_good_item.clone().filter(|_| round > 0);
            for item in known_good_item.iter().chain(&samples) {
                new_process_count += usize::from(self.program.next_request_gets_new_process());
                if self.send_one(item)?.is_ok() {
                    return Ok(has_worked || round > 0);
                }
            }
            // A program that crashes or times out has been restarted for each item already.
            if round == restarts_max || new_process_count > restarts_max {
                break;
            }
            self.restart_program(reason);
            // A sample may itself break the program, so start with another one.
            samples.rotate_left(1);
        }
        let advice = if has_worked {
            "; it worked earlier, but restarts did not help, so check the node and its GPU"
        } else {
            ""
        };
        Err(io_error(format!(
            "the program fails on every item that was tried: {}{advice}",
            excerpt(reason)
        )))
    }

    /// Restarts the program, unless it has exited already.
    fn restart_program(&mut self, reason: &str) {
        if self.program.next_request_gets_new_process() {
            return;
        }
        self.program.kill();
        let reason = excerpt(reason);
        log_to_stderr(format_args!("restarting the program, which fails on every item: {reason}"));
        if self.known_good_item.is_some() && !self.has_warned_of_restart {
            self.has_warned_of_restart = true;
            report_warning(&format!(
                "batch: the program stopped working, and was restarted: {reason}"
            ));
        }
    }

    fn send_one(&mut self, item: &str) -> io::Result<Result<String, String>> {
        Ok(self.send(&[item.into()])?.map(|mut results| results.swap_remove(0)))
    }

    fn send(&mut self, items: &[String]) -> io::Result<Reply> {
        let reply = self.program.score(items)?;
        if reply.is_ok() {
            self.known_good_item = items.last().cloned();
        }
        Ok(reply)
    }
}
