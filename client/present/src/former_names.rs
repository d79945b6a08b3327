//! The former names of this crate's methods and associated functions.
//!
//! They forward to the present names, so that code written for earlier releases of the Rust SDK
//! still compiles. New code uses the present names. `client/sdk/tests/released_names` checks that
//! no released name disappears.
//!
//! Other items, such as types and free functions, have aliases in their own modules instead,
//! because their paths must not change.

use crate::output::Column;
use crate::view::failure::Failure;
use crate::view::lines::LineMerger;
use crate::view::teardown::{PreviousSize, TeardownObstacles};
use yard_proto::v1;

#[doc(hidden)]
impl Column {
    pub fn cause(self) -> Column {
        self.with_exit_causes()
    }

    pub fn is_wide(&self) -> bool {
        self.is_wide_only()
    }

    pub fn is_right(&self) -> bool {
        self.is_right_aligned()
    }
}

#[doc(hidden)]
impl Failure {
    pub fn fact(&self) -> Option<String> {
        self.what_happened()
    }
}

#[doc(hidden)]
impl LineMerger {
    pub fn take(&mut self, rank: u32, wall_ms: u64, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        self.push(rank, wall_ms, bytes, out)
    }

    pub fn end(&mut self, rank: Option<u32>, out: &mut Vec<u8>) {
        self.flush_unfinished_lines(rank, out)
    }

    pub fn hide(&self, out: &mut Vec<u8>) {
        self.hide_progress_bar(out)
    }

    pub fn show(&mut self, out: &mut Vec<u8>) {
        self.show_progress_bar(out)
    }
}

#[doc(hidden)]
impl TeardownObstacles {
    pub fn add_listed(&mut self, lists: &[v1::ProviderVms], should_add: impl Fn(&v1::Vm) -> bool) {
        self.add_listed_vms(lists, should_add)
    }

    pub fn of_pools(pools: &[v1::Pool], machines: &[v1::Machine]) -> TeardownObstacles {
        Self::from_pools(pools, machines)
    }

    pub fn progress(&self) -> String {
        self.progress_line()
    }
}

#[doc(hidden)]
impl PreviousSize {
    pub fn undo(&self) -> Option<String> {
        self.undo_command()
    }
}
