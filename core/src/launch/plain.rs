//! `plain`: each node starts its ranks, with only the standard variables that every rank gets.

use super::{Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::run::Launch;

pub(super) const PLAIN: Launcher = Launcher {
    launch: Launch::Plain,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings: |_, _| LauncherSettings::new(StartMode::Ranks),
};
