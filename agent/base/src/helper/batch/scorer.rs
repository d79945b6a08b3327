//! Scores a batch with the user's scoring program, and isolates its bad items by bisection.
//!
//! **Invariant:** an item is recorded as failed only if the program afterwards scores another item
//! successfully. So a broken program or node fails the worker, instead of marking all items as
//! failed.

use super::program::Reply;
use super::{excerpt, io_error, log_to_stderr};
use std::io;

/// An item with its result, or with the reason for its failure. Each string is JSON.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ItemOutcome {
    pub(super) item: String,
    pub(super) result: Result<String, String>,
}

/// Returns sample items from across the whole list.
type SampleItemsFn<'a> = dyn Fn() -> io::Result<Vec<String>> + 'a;

pub(super) struct Scorer<F> {
    /// How many times an item is retried if it fails when sent alone.
    item_retries_max: u32,
    /// Sends items to the program, and returns its reply.
    call_program: F,
    /// An item that the program has scored successfully. It is sent again to test whether the
    /// program still works.
    known_good_item: Option<String>,
}

impl<F: FnMut(&[String]) -> io::Result<Reply>> Scorer<F> {
    pub(super) fn new(item_retries_max: u32, call_program: F) -> Scorer<F> {
        Scorer { item_retries_max, call_program, known_good_item: None }
    }

    /// Scores items, and returns one outcome per item, in order.
    pub(super) fn score(
        &mut self,
        items: &[String],
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<Vec<ItemOutcome>> {
        let mut reply = (self.call_program)(items)?;
        if let (Err(reason), None) = (&reply, &self.known_good_item) {
            self.check_program_works(reason, sample_items)?;
        }
        for _ in 0..self.item_retries_max {
            if reply.is_err() && items.len() == 1 {
                reply = (self.call_program)(items)?;
            }
        }
        match (reply, items) {
            (Ok(results), _) => {
                self.known_good_item = items.last().cloned();
                let pairs = items.iter().cloned().zip(results);
                Ok(pairs.map(|(item, result)| ItemOutcome { item, result: Ok(result) }).collect())
            }
            (Err(reason), [item]) => {
                self.check_program_works(&reason, sample_items)?;
                log_to_stderr(format_args!("item {} failed: {}", excerpt(item), excerpt(&reason)));
                Ok(vec![ItemOutcome { item: item.clone(), result: Err(reason) }])
            }
            (Err(reason), _) => {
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
        }
    }

    /// Fails unless the program can still score some item: the known good one, or a sample.
    /// `reason` is the failure that prompted the check.
    fn check_program_works(
        &mut self,
        reason: &str,
        sample_items: &SampleItemsFn<'_>,
    ) -> io::Result<()> {
        let known_good_items = Vec::from_iter(self.known_good_item.take());
        if self.score_until_success(known_good_items)?
            || self.score_until_success(sample_items()?)?
        {
            return Ok(());
        }
        Err(io_error(format!(
            "the program fails on every item that was tried: {}",
            excerpt(reason)
        )))
    }

    /// Tries the items one at a time until one succeeds, and stores it as the known good item.
    /// Returns whether one succeeded.
    fn score_until_success(&mut self, items: Vec<String>) -> io::Result<bool> {
        for item in items {
            if (self.call_program)(std::slice::from_ref(&item))?.is_ok() {
                self.known_good_item = Some(item);
                return Ok(true);
            }
        }
        Ok(false)
    }
}
