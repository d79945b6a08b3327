//! Reads all pages of a list.

use crate::error::Error;
use crate::notice::Notice;
use yard_client::ClientError;
use yard_proto::v1;

/// The number of rows that are requested per page.
const PAGE_SIZE: u32 = 1_000;
/// The number of rows after which no further page is read.
pub(crate) const ROWS_MAX: usize = 200_000;

/// The rows of a list.
#[derive(Clone, Debug)]
pub struct Rows<T> {
    /// The rows of all pages.
    pub rows: Vec<T>,
    /// The cluster's time when the last page was read.
    pub now: v1::Stamp,
}

/// Calls `fetch_page` for each page of a list. Stops after 200,000 rows, and then passes a note
/// about the truncation to `notify`.
///
/// # Errors
/// If a call of `fetch_page` fails.
pub async fn all_pages<T, F>(
    notify: impl FnOnce(Notice),
    mut fetch_page: impl FnMut(v1::Page) -> F,
) -> Result<Rows<T>, Error>
where
    F: Future<Output = Result<(Vec<T>, Option<v1::PageInfo>), ClientError>>,
{
    let mut rows = Vec::new();
    let mut next_page = v1::Page { size: PAGE_SIZE, ..v1::Page::default() };
    loop {
        let (page_rows, page_info) = fetch_page(next_page.clone()).await?;
        rows.extend(page_rows);
        let page_info = page_info.unwrap_or_default();
        let now = page_info.now.unwrap_or_default();
        if page_info.next_key.is_empty() {
            return Ok(Rows { rows, now });
        }
        if rows.len() >= ROWS_MAX {
            notify(Notice::Note(format!("only the first {} rows are shown", rows.len())));
            return Ok(Rows { rows, now });
        }
        next_page.after_key = page_info.next_key;
        next_page.applied_index = page_info.applied_index;
    }
}
