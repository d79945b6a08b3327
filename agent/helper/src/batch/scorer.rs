//! Scores a batch with the user's scoring program, and isolates its bad items by bisection.
//!
//! **Invariant:** an item is recorded as failed only if the program afterwards scores other items
//! successfully. So a broken program or node fails the worker, instead of marking all items as
//! failed.
//!
//! A program can stop working without exiting, as after a CUDA error. So if it also fails on a
//! request that it has scored before, it is restarted, and the failed item is tried again.
//!
//! A program can also fail on every request of one item, as model code with `squeeze()` does. So
//! unless it has scored a single item, an item that fails alone is also tried among good items.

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
    /// The shortest request that the program has scored successfully; empty if there is none. It is
    /// sent again to test whether the program still works.
    known_good_items: Vec<String>,
    has_warned_of_restart: bool,
}

impl<P: ScoringProgram> Scorer<P> {
    pub(super) fn new(item_retries_max: u32, program: P) -> Scorer<P> {
        Scorer {
            item_retries_max,
            program,
            known_good_items: Vec::new(),
            has_warned_of_restart: false,
        }
    }

    /// Scores items, and returns one outcome per item, in order.
    pub(super) fn score(
        &mut self,
        items: &[String],
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<Vec<ItemOutcome>> {
        if let [item] = items {
            let mut result = self.score_last(items, sample_items)?;
            if result.is_err() && self.known_good_items.len() > 1 {
                let others = self.known_good_items.iter().filter(|other| *other != item);
                let others = others.take(self.known_good_items.len() - 1);
                let request: Vec<String> = others.chain(items).cloned().collect();
                result = self.score_last(&request, sample_items)?;
            }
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
        if self.known_good_items.is_empty() {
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

    /// Scores the last item of a request whose other items are good, with retries. Returns its
    /// result, or the reason for its failure.
    fn score_last(
        &mut self,
        request: &[String],
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<Result<String, String>> {
        let mut has_tried_new_process = self.program.next_request_gets_new_process();
        let mut result = self.send_for_last(request)?;
        for _ in 0..self.item_retries_max {
            if result.is_err() {
                has_tried_new_process |= self.program.next_request_gets_new_process();
                result = self.send_for_last(request)?;
            }
        }
        let Err(reason) = result else { return Ok(result) };
        // If the same process can still score other items, this request is at fault.
        if !self.program.next_request_gets_new_process() && self.scores_known_good_items()? {
            return Ok(Err(reason));
        }
        // The process has exited or no longer works. An earlier request may have caused that, so
        // the item gets at least one try in a new process.
        if !has_tried_new_process {
            self.restart_program(&reason);
            if let Ok(result) = self.send_for_last(request)? {
                return Ok(Ok(result));
            }
        }
        let has_recovered = self.ensure_program_works(&reason, sample_items)?;
        if has_recovered { self.send_for_last(request) } else { Ok(Err(reason)) }
    }

    /// Whether the program still scores the known good items. Shorter requests are tried first, so
    /// that many bad items do not cost a whole batch each.
    fn scores_known_good_items(&mut self) -> io::Result<bool> {
        let items = self.known_good_items.clone();
        let short_lens = (1..items.len()).take(2);
        for len in short_lens.chain([items.len()]).filter(|len| *len > 0) {
            if self.send(&items[..len])?.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails unless the program can score some items: the known good ones, or samples. Restarts the
    /// program if necessary. Returns true if the program has recovered: it had stopped working, or
    /// it has worked for the first time after a restart. `reason` is the failure that prompted the
    /// check.
    fn ensure_program_works(
        &mut self,
        reason: &str,
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<bool> {
        let has_worked = !self.known_good_items.is_empty();
        // A program that has never worked gets one restart too: its first item may have broken it.
        let restarts_max = if has_worked { RESTARTS_MAX } else { 1 };
        if self.scores_known_good_items()? {
            return Ok(false);
        }
        let mut samples = sample_items()?;
        let mut new_process_count = 0;
        for round in 0..=restarts_max {
            // The known good items have just failed, so they are tried again only after a restart.
            let known_good = (has_worked && round > 0).then(|| self.known_good_items.clone());
            let sample_requests = samples.chunks(1).chain(samples.chunks_exact(2));
            for request in known_good.as_deref().into_iter().chain(sample_requests) {
                new_process_count += usize::from(self.program.next_request_gets_new_process());
                if self.send(request)?.is_ok() {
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
            "; even after a restart, it fails on items that it has scored before"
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
        if !self.known_good_items.is_empty() && !self.has_warned_of_restart {
            self.has_warned_of_restart = true;
            report_warning(&format!(
                "batch: the program stopped working, and was restarted: {reason}"
            ));
        }
    }

    fn send_for_last(&mut self, items: &[String]) -> io::Result<Result<String, String>> {
        Ok(self.send(items)?.map(|mut results| results.swap_remove(items.len() - 1)))
    }

    fn send(&mut self, items: &[String]) -> io::Result<Reply> {
        let reply = self.program.score(items)?;
        let known_len = self.known_good_items.len();
        if reply.is_ok() && (known_len == 0 || items.len() <= known_len) {
            self.known_good_items = items.to_vec();
        }
        Ok(reply)
    }
}
