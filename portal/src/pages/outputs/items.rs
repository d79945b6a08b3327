//! The preview of a file with the results of a map or a batch scoring job, as a table of items.

use crate::error::Result;
use crate::html;
use crate::item_results::{self, BATCH_FAILED_PATH, BATCH_RESULTS_PATH};
use crate::item_results::{BatchSelection, ItemResults};
use crate::pages::item_cards;
use crate::pages::job_frame::JobFrame;
use crate::python::{FunctionJob, map_records};
use maud::{Markup, html};
use yard_client::Client;
use yard_present::output::Tone;
use yard_present::text;
use yard_proto::v1;

const ROWS_MAX: usize = 500;

/// `None` for a file that the ordinary preview shows well.
pub(super) async fn render(
    client: &Client,
    frame: &JobFrame,
    location: &v1::FilePlace,
) -> Result<Option<Markup>> {
    let function = frame.function();
    let ItemResults { rows, is_partial } = match (&*location.path, frame.details.batch, function) {
        (map_records::PATH, _, Some(FunctionJob::Map { .. })) => {
            item_results::read_map(client, location, ROWS_MAX).await?
        }
        (BATCH_RESULTS_PATH, Some(_), Some(_)) => {
            let selection = BatchSelection { only_failed: false, rows_max: ROWS_MAX };
            item_results::read_batch(client, location, function, selection).await?
        }
        // That file lacks the errors, so they are read from the results.
        (BATCH_FAILED_PATH, Some(status), _) => {
            let location = v1::FilePlace { path: BATCH_RESULTS_PATH.into(), ..location.clone() };
            let failed_count = status.failed as usize;
            let selection =
                BatchSelection { only_failed: true, rows_max: ROWS_MAX.min(failed_count) };
            let rows = item_results::read_batch(client, &location, function, selection).await?.rows;
            ItemResults { is_partial: rows.len() < failed_count, rows }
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
