//! The preview of a file with the results of a map or a batch scoring job, as a table of items.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html;
use crate::item_results::{self, BATCH_FAILED_PATH, BATCH_RESULTS_PATH};
use crate::item_results::{ItemResults, Selection};
use crate::pages::item_cards;
use crate::pages::job_frame::JobFrame;
use crate::python::{FunctionJob, map_records};
use maud::{Markup, html};
use yard_present::output::Tone;
use yard_present::text;
use yard_proto::v1;

const ROWS_MAX: usize = 500;

/// `None` for a file that the ordinary preview shows well.
pub(super) async fn render(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    location: &v1::FilePlace,
) -> Result<Option<Markup>> {
    let function = frame.function();
    let client = &viewer.client;
    let selection = Selection { only_failed: false, rows_max: ROWS_MAX };
    let ItemResults { rows, is_partial } = match (&*location.path, frame.details.batch, function) {
        (map_records::PATH, _, Some(FunctionJob::Map { .. })) => {
            item_results::read_map(client, location, selection).await?
        }
        (BATCH_RESULTS_PATH, Some(_), Some(_)) => {
            item_results::read_batch(client, location, function, selection).await?
        }
        // That file lacks the errors, so they are read from the results.
        (BATCH_FAILED_PATH, Some(_), _) => {
            let location = v1::FilePlace { path: BATCH_RESULTS_PATH.into(), ..location.clone() };
            let errors = item_cards::batch_errors(viewer, frame, location, ROWS_MAX).await;
            return Ok(Some(html! { div #preview { (errors) } }));
        }
        _ => return Ok(None),
    };
    let note = format!(
        "The preview ends after {}. Download the results for the others.",
        text::count(rows.len() as u64, "item")
    );
    Ok((!rows.is_empty()).then(|| {
        html! {
            @if is_partial { (html::banner(Tone::Plain, &note)) }
            div #preview { (item_cards::table("Items", &rows)) }
        }
    }))
}
