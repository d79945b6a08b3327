//! `yard cluster raise-level`: the last step of an upgrade.

use crate::failure::Failure;
use crate::input::confirm;
use crate::output::say;
use crate::session::Session;
use std::ops::RangeInclusive;
use yard_present::view::cluster::highest_level;
use yard_present::view::old_agents;
use yard_proto::v1;

/// Raises the feature level to `wanted`, or to the highest that all coordinators support.
pub(super) async fn raise_level(
    session: &Session,
    wanted: Option<u32>,
    yes: bool,
) -> Result<(), Failure> {
    let status = session.client.status(v1::StatusRequest::default()).await?;
    let nodes = super::nodes::all(&session.client, "").await?;
    for old in old_agents::findings(&nodes, &status.version) {
        say(&format!("warning: {}\n    fix: {}", old.problem, old.fix));
    }
    let current = status.feature_level;
    let highest = highest_level(&status);
    let steps = steps(current, highest, wanted);
    let target = *steps.end();
    if !steps.is_empty() {
        let question = format!(
            "At feature level {target}, coordinators cannot be rolled back to an earlier version. \
             Raise the level?"
        );
        confirm(&question, yes)?;
    }
    let first = *steps.start();
    for level in steps {
        let request = v1::RaiseFeatureLevelRequest { level, ..Default::default() };
        let raised = session.client.raise_level(request).await;
        if raised.is_err() && level > first {
            say(&format!("the cluster reached feature level {}; run this again", level - 1));
        }
        raised?;
    }
    say(&format!("the cluster is at feature level {}", target.max(current)));
    Ok(())
}

/// The levels to request, one after the other. A level that is not supported is requested alone, so
/// that the leader explains why and nothing changes.
fn steps(current: u32, highest: u32, wanted: Option<u32>) -> RangeInclusive<u32> {
    let next = current.saturating_add(1);
    let target = wanted.unwrap_or(highest.max(next));
    if target > highest { target..=target } else { next..=target }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_supported_levels_are_raised_and_none_for_an_unsupported_one() {
        assert_eq!(steps(0, 12, None), 1..=12);
        assert_eq!(steps(3, 12, Some(9)), 4..=9);
        assert_eq!(steps(3, 12, Some(99)), 99..=99);
        assert_eq!(steps(12, 12, None), 13..=13);
        assert!(steps(9, 12, Some(9)).is_empty());
    }
}
