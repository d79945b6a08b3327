//! `yard cluster raise-level`: the last step of an upgrade.

use crate::failure::Failure;
use crate::input::confirm;
use crate::output::print_message;
use crate::session::Session;
use std::ops::RangeInclusive;
use yard_present::view::cluster::highest_common_level;
use yard_present::view::old_agents;
use yard_proto::v1;

/// Raises the feature level to `requested_level`, or else to the highest level that all
/// coordinators support.
pub(super) async fn raise_level(
    session: &Session,
    requested_level: Option<u32>,
    skip_confirmation: bool,
) -> Result<(), Failure> {
    let status = session.client.status(v1::StatusRequest::default()).await?;
    let all_pools = "";
    let nodes = super::nodes::list_nodes(&session.client, all_pools).await?;
    for finding in old_agents::findings(&nodes, &status.version) {
        print_message(&format!("warning: {}\n    fix: {}", finding.problem, finding.fix));
    }
    let current_level = status.feature_level;
    let highest_supported = highest_common_level(&status);
    let levels = levels_to_request(current_level, highest_supported, requested_level);
    let target_level = *levels.end();
    if !levels.is_empty() {
        let question = format!(
            "At feature level {target_level}, coordinators cannot be rolled back to an earlier \
             version. Raise the level?"
        );
        confirm(&question, skip_confirmation)?;
    }
    let first_level = *levels.start();
    for level in levels {
        let request = v1::RaiseFeatureLevelRequest { level, ..Default::default() };
        let result = session.client.raise_level(request).await;
        if result.is_err() && level > first_level {
            print_message(&format!(
                "the cluster reached feature level {}; run this again",
                level - 1
            ));
        }
        result?;
    }
    print_message(&format!("the cluster is at feature level {}", target_level.max(current_level)));
    Ok(())
}

/// The levels to request, in ascending order. If the target level is unsupported, it is the only
/// one requested, so that the leader rejects it with an explanation and nothing changes.
fn levels_to_request(
    current_level: u32,
    highest_supported: u32,
    requested_level: Option<u32>,
) -> RangeInclusive<u32> {
    let next_level = current_level.saturating_add(1);
    // If the cluster is already at the highest supported level, request the next one, so that the
    // leader explains why it cannot be raised.
    let target_level = requested_level.unwrap_or(highest_supported.max(next_level));
    if target_level > highest_supported {
        target_level..=target_level
    } else {
        next_level..=target_level
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_levels_up_to_the_target_are_requested_unless_it_is_unsupported() {
        // Arguments: the current level, the highest supported level, the requested level.
        assert_eq!(levels_to_request(0, 12, None), 1..=12);
        assert_eq!(levels_to_request(3, 12, Some(9)), 4..=9);
        assert_eq!(levels_to_request(3, 12, Some(99)), 99..=99);
        assert_eq!(levels_to_request(12, 12, None), 13..=13);
        assert!(levels_to_request(9, 12, Some(9)).is_empty());
    }
}
