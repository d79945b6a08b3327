//! The hourly prices of the VMs that a job may start.

use super::vm::sanitize_to_one_line;
use crate::text;
use std::cmp::Reverse;
use yard_proto::v1;

/// The maximum number of shapes that get a note of their own. If there are more, the cheapest are
/// only counted.
const NOTES_MAX: usize = 6;

/// A note for each shape that a managed pool may order for a job, up to `NOTES_MAX` shapes. One
/// more note counts the rest.
pub fn notes(prices: &[v1::VmPrice]) -> Vec<String> {
    let mut prices: Vec<&v1::VmPrice> = prices.iter().collect();
    if prices.len() <= NOTES_MAX {
        return prices.into_iter().map(price_note).collect();
    }
    prices.sort_by_key(|price| Reverse(price.price_micros.max(price.fallback_price_micros)));
    let omitted_shapes = text::count((prices.len() - NOTES_MAX) as u64, "more shape");
    let omitted_note = format!(
        "the job also fits {omitted_shapes} with a lower price or none; `yard pool show POOL` \
         has the prices"
    );
    prices.into_iter().take(NOTES_MAX).map(price_note).chain([omitted_note]).collect()
}

fn price_note(price: &v1::VmPrice) -> String {
    let vms = match price.vms_max {
        1 => "1 VM".into(),
        count => format!("up to {count} VMs"),
    };
    let capacity = text::capacity(price.capacity).to_lowercase();
    let mut note = format!(
        "the job may start {vms} in pool {} ({}, {capacity}): {}",
        price.pool,
        sanitize_to_one_line(&price.shape),
        hourly_price(price.price_micros, price.vms_max)
    );
    let has_on_demand_fallback = price.fallback;
    if has_on_demand_fallback {
        note += &format!(
            "; on-demand fallback: {}",
            hourly_price(price.fallback_price_micros, price.vms_max)
        );
    }
    note
}

/// The hourly price per VM, and the total for `vm_count` VMs if there are several. `price_micros`
/// is in millionths of the currency unit.
fn hourly_price(price_micros: Option<u64>, vm_count: u32) -> String {
    let Some(micros) = price_micros else { return "no price is set".into() };
    let per_vm = text::price(micros);
    if vm_count == 1 {
        return format!("{per_vm}/h");
    }
    format!(
        "{per_vm}/h each, at most {}/h in total",
        text::price(micros.saturating_mul(vm_count.into()))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn price(shape: &str, price_micros: Option<u64>) -> v1::VmPrice {
        v1::VmPrice {
            pool: "gpu".into(),
            shape: shape.into(),
            capacity: v1::Capacity::Spot.into(),
            price_micros,
            vms_max: 1,
            ..Default::default()
        }
    }

    #[test]
    fn note_shows_the_total_price_and_the_on_demand_fallback() {
        let gang_price = v1::VmPrice { vms_max: 4, fallback: true, ..price("big", Some(920_000)) };
        assert_eq!(
            notes(&[gang_price, price("small", None)]),
            [
                "the job may start up to 4 VMs in pool gpu (big, spot): 0.92/h each, at most \
                 3.68/h in total; on-demand fallback: no price is set",
                "the job may start 1 VM in pool gpu (small, spot): no price is set",
            ]
        );
    }

    #[test]
    fn the_most_expensive_of_many_shapes_are_shown() {
        let prices: Vec<_> = (0..=NOTES_MAX as u64)
            .map(|price_units| price("any", Some(price_units * 1_000_000)))
            .collect();
        assert_eq!(notes(&prices[1..]).len(), NOTES_MAX);
        let shown_notes = notes(&prices);
        assert!(shown_notes[0].ends_with(": 6.00/h"), "{shown_notes:?}");
        assert!(shown_notes[NOTES_MAX].contains("also fits 1 more shape "), "{shown_notes:?}");
    }
}
