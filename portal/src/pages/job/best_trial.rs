//! The card with the best trial of a search: its value and its parameters.

use crate::outcomes::Outcomes;
use crate::pages::job_frame::{JobFrame, job_url};
use maud::{Markup, html};
use yard_present::view::metrics::format_number;
use yard_present::{text, view};

/// `None` unless the page is that of a whole search that has a best trial.
pub(super) fn render(frame: &JobFrame) -> Option<Markup> {
    let search = frame.details.search.as_ref().filter(|_| frame.is_whole_array())?;
    let trial = view::search::best_trial(search)?;
    let value = trial.value?;
    let title = if frame.has_finished() { "Best trial" } else { "Best trial so far" };
    let url = |tab_suffix| job_url(trial.job_id, tab_suffix, Some(trial.task));
    let outcomes = Outcomes::of(&frame.details)?;
    Some(html! {
        section #best-trial .card {
            div.row {
                h2.grow {
                    (title) " "
                    a href=(url("")) { (text::job_selector(trial.job_id, Some(trial.task))) }
                    (view::search::tie_note(search, trial))
                }
                a href=(url("/logs")) { "Log" }
                a href=(url("/outputs")) { "Outputs" }
            }
            dl.facts {
                div.objective {
                    dt { (search.metric) @if search.maximizes { ", highest" } @else { ", lowest" } }
                    dd title=(value) { (format_number(value)) }
                }
                @for (name, value) in view::search::parameters(search, trial) {
                    div { dt { (name) } dd title=(value) { (value) } }
                }
            }
            div { p.footnote { (outcomes.describe()) } (outcomes.meter()) }
        }
    })
}
