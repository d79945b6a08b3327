//! `plain`: each node starts its ranks, with only the standard variables that every rank gets.

use super::{Decides, Launcher, Starts, Wiring};
use yard_common::spec::run::Launch;

pub(super) const PLAIN: Launcher = Launcher {
    launch: Launch::Plain,
    decides: Decides::EveryRank,
    needs: &[],
    program: None,
    wire: |_, _| Wiring::new(Starts::Ranks),
};
