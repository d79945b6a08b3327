//! `plain`: each node starts its ranks, with only the standard variables that every rank gets.

use super::{Launcher, StartMode, SuccessRule, Wiring};
use yard_common::spec::run::Launch;

pub(super) const PLAIN: Launcher = Launcher {
    launch: Launch::Plain,
    success_rule: SuccessRule::EveryRank,
    required_capabilities: &[],
    starter_program: None,
    build_wiring: |_, _| Wiring::new(StartMode::Ranks),
};
