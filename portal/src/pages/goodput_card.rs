//! The card on a job's page that shows its goodput as a stacked bar.

use super::job_frame::JobFrame;
use crate::app::AuthenticatedUser;
use crate::html::{self, card};
use maud::{Markup, html};
use yard_present::text;
use yard_present::view::goodput;
use yard_proto::v1;

/// The job's goodput; `None` for a job without any, and for a single task of an array.
pub(super) async fn load(viewer: &AuthenticatedUser, frame: &JobFrame) -> Option<v1::Goodput> {
    if frame.task.is_some() {
        return None;
    }
    let mut warnings = Vec::new();
    let measured = yard_sdk::inspect::goodput(viewer, frame.job.id, &mut warnings).await;
    viewer.add_warnings(warnings);
    measured
}

/// Renders the card. Most jobs without a progress signal are not training jobs, so their card is
/// empty unless they have hung or restarted.
pub(super) fn render(job: &v1::Job, measured: &v1::Goodput) -> Markup {
    let has_hung = measured.times.is_some_and(|times| times.hung_ms > 0);
    if !measured.has_progress_signal && !has_hung && job.attempt < 2 {
        return html! {};
    }
    let mut shares = goodput::shares(&measured.times.unwrap_or_default());
    shares.retain(|share| share.duration_ms > 0);
    let percent = |permille: u64| html::format_percent(permille as f64 / 1e3);
    let offsets_permille = shares.iter().scan(0, |next_offset, share| {
        *next_offset += share.permille;
        Some(*next_offset - share.permille)
    });
    let is_suspended_or_unsuccessful = job.suspended.is_some()
        || matches!(job.state(), v1::JobState::Failed | v1::JobState::Cancelled);
    // Show the advice only if the Status card does not: that card omits it for these jobs.
    let advice = measured
        .checkpoint_advice
        .filter(|_| job.archived || job.is_array || is_suspended_or_unsuccessful);
    let body = html! {
        p.lead { (goodput::headline(measured, job)) }
        svg.timeline.goodput aria-hidden="true" {
            @for (share, offset) in shares.iter().zip(offsets_permille) {
                rect.(share.name) x=(percent(offset)) width=(percent(share.permille))
                    height="100%" {}
            }
        }
        div.legend.goodput {
            @for share in &shares {
                span.(share.name) {
                    (share.name) " " (text::precise_duration(share.duration_ms))
                    " (" (share.percent_text()) ")"
                }
            }
        }
        @if let Some(advice) = &advice {
            p { "Note: " (goodput::describe_advice(advice)) "." }
        }
    };
    card("Goodput", body)
}
