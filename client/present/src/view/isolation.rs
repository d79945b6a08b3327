//! Isolation: what becomes of ranks whose machine is not heard.

use super::report::{self, Block};
use crate::json::{self, to_value};
use crate::text;
use serde_json::Value;
use yard_common::egress::Policy;
use yard_proto::v1;

/// A class with its bound; none: the cluster does not tell it.
pub fn bound(class: i32, cut_off_ms: u64) -> Option<String> {
    let name = text::isolation(class).to_lowercase();
    let span = text::duration(cut_off_ms);
    (cut_off_ms > 0)
        .then(|| format!("{name}; on a partitioned node, ranks are killed within {span}"))
}

/// What a pool has set of it, as lines.
pub fn of_pool(pool: &v1::Pool) -> String {
    let Some(settings) = &pool.settings else { return String::new() };
    let class = (settings.isolation != 0).then(|| text::isolation(settings.isolation));
    let class =
        class.map(|class| format!("jobs that do not set isolation are {}\n", class.to_lowercase()));
    let fence = settings.fence_ms.map(text::duration);
    let fence =
        fence.map(|span| format!("fenced ranks on a partitioned node are killed within {span}\n"));
    let networks = settings.networks.clone().map(|it| Policy { allow: it.allow, deny: it.deny });
    class.into_iter().chain(fence).chain(networks.map(|it| format!("jobs {it}\n"))).collect()
}

/// The unreachable nodes of an attempt, as lines of `why`.
pub fn unheard(unheard: &v1::UnheardNodes) -> String {
    report::render(&unreachable_nodes(unheard))
}

pub(super) fn unreachable_nodes(unheard: &v1::UnheardNodes) -> [Block; 3] {
    let names: Vec<String> = unheard.nodes.iter().map(|name| text::harmless(name)).collect();
    let more = (unheard.count as usize).saturating_sub(names.len());
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    let list = names.join(", ");
    let why = text::harmless(&unheard.text);
    let hint = format!(
        "if you are sure that they are powered off: yard node confirm-dead {}",
        names.join(" ")
    );
    [
        Block::Detail(format!("unreachable: {list}{rest}")),
        Block::Subdetail(why),
        Block::Subdetail(hint),
    ]
}

/// The unreachable nodes of an attempt, as JSON.
pub fn unheard_value(unheard: &v1::UnheardNodes) -> Value {
    to_value(json::UnreachableNodes::from(unheard))
}
