//! `yard usage` and `yard audit`, and paged queries of the job history.

use crate::args::{AuditArgs, PastTime, UsageArgs};
use crate::failure::Failure;
use crate::output::{print_message, print_warnings};
use crate::session::Session;
use std::collections::BTreeSet;
use yard_present::output::Format;
use yard_present::view;
use yard_proto::v1;
use yard_sdk::pages::Rows;
use yard_sdk::select::resolve_one;
use yard_sdk::usage;

/// The most jobs that are listed without `--limit`.
const JOBS_MAX: usize = 200_000;

/// Converts `--since` and `--until` to milliseconds since the Unix epoch, and checks that `--until`
/// is later. Without `--since`, the period starts at 0.
pub(super) fn resolve_period(
    since: Option<PastTime>,
    until: Option<PastTime>,
) -> Result<(u64, Option<u64>), Failure> {
    let since_wall_ms = since.map_or(0, PastTime::wall_ms);
    let until_wall_ms = until.map(PastTime::wall_ms);
    if let Some(until_wall_ms) = until_wall_ms.filter(|wall_ms| *wall_ms <= since_wall_ms) {
        let since_text = yard_present::text::timestamp(since_wall_ms);
        let until_text = yard_present::text::timestamp(until_wall_ms);
        return Err(Failure::usage(
            format!("--until ({until_text}) is not after --since ({since_text})"),
            "give an earlier --since",
        ));
    }
    Ok((since_wall_ms, until_wall_ms))
}

/// Warns if `--since` is in the future, because the empty result would be misleading. A time
/// without an offset is in UTC, so a user east of Greenwich makes this mistake by typing a local
/// time.
pub(super) fn warn_if_in_future(since_wall_ms: u64) {
    warn_if_in_future_with_zone(since_wall_ms, "UTC");
}

/// Like [`warn_if_in_future`], for a command in which a time without an offset is in `zone`.
fn warn_if_in_future_with_zone(since_wall_ms: u64, zone: &str) {
    if since_wall_ms > yard_sdk::now_wall_ms() {
        let since_text = yard_present::text::timestamp(since_wall_ms);
        print_message(&format!(
            "warning: --since ({since_text}) is in the future; a time without an offset is in \
             {zone}"
        ));
    }
}

/// Runs `yard usage`.
pub(crate) async fn usage(session: &Session, args: &UsageArgs) -> Result<u8, Failure> {
    let zone: usage::Zone = args.time_zone.parse()?;
    let now_wall_ms = yard_sdk::now_wall_ms();
    let resolve = |time| zone.resolve(time, now_wall_ms).map(PastTime::At);
    let (since_wall_ms, until_wall_ms) =
        resolve_period(Some(resolve(args.since)?), args.until.map(resolve).transpose()?)?;
    warn_if_in_future_with_zone(since_wall_ms, zone.name());
    let workspace = args.workspace.clone().unwrap_or_default();
    let query =
        usage::Query { keys: args.by.clone(), since_wall_ms, until_wall_ms, workspace, zone };
    let report = usage::report(session, &query).await?;
    let to_listing = if args.goodput { view::usage::goodput_listing } else { view::usage::listing };
    session.print_list(&to_listing(&report, query.zone.name(), session.format))?;
    if args.goodput {
        print_message("note: only jobs with a progress signal are counted");
    }
    usage::notes(&report, &query.zone).iter().for_each(|note| print_message(note));
    print_warnings(&report.warnings);
    Ok(0)
}

/// Runs `yard audit`, which prints the newest matching records, oldest first.
pub(crate) async fn audit(session: &Session, args: &AuditArgs) -> Result<u8, Failure> {
    let (since_wall_ms, until_wall_ms) = resolve_period(args.since, args.until)?;
    warn_if_in_future(since_wall_ms);
    let user = args.user.clone().unwrap_or_default();
    let mut object = args.object.join(" ");
    if let Some(job) = object.strip_prefix("job ") {
        object = format!("job {}", resolve_one(session, job).await?.whole_job_id("audit")?);
    }
    let request = v1::AuditRequest { page: None, user, object, since_wall_ms, until_wall_ms };
    let fetch_page = async |page| {
        let response =
            session.client.audit(v1::AuditRequest { page: Some(page), ..request.clone() }).await?;
        Ok(PageResponse {
            rows: response.records,
            info: response.page,
            warnings: response.warnings,
        })
    };
    let mut records = collect_pages(args.limit as usize, fetch_page).await?.rows;
    records.reverse();
    if records.is_empty() {
        print_message(
            "note: no records match; `yard audit` without filters shows the users and objects",
        );
    }
    let mut listing = view::history::audit_listing(&records);
    // In a table, one long detail would widen every row, unless it is the last column.
    if session.format != Format::Csv {
        let [detail, result] = [2, 1].map(|from_end| listing.columns.len() - from_end);
        listing.columns.swap(detail, result);
        for row in &mut listing.rows {
            row.cells.swap(detail, result);
            row.tones.iter_mut().for_each(|(column, _)| *column = detail);
        }
    }
    session.print_list(&listing).map(|()| 0)
}

/// Returns the newest `limit` jobs that match `request`, oldest first.
pub(super) async fn list_newest_jobs(
    session: &Session,
    request: v1::ListJobsRequest,
    limit: Option<u32>,
) -> Result<Rows<v1::Job>, Failure> {
    let fetch_page = async |page| {
        let request =
            v1::ListJobsRequest { page: Some(page), newest_first: true, ..request.clone() };
        let response = session.client.jobs(request).await?;
        Ok(PageResponse { rows: response.jobs, info: response.page, warnings: response.warnings })
    };
    let mut jobs =
        collect_pages(limit.map_or(JOBS_MAX, |limit| limit as usize), fetch_page).await?;
    jobs.rows.reverse();
    Ok(jobs)
}

/// One response of a paged call.
pub(super) struct PageResponse<T> {
    pub(super) rows: Vec<T>,
    pub(super) info: Option<v1::PageInfo>,
    pub(super) warnings: Vec<String>,
}

/// Fetches pages until it has `limit` rows or the last page. Prints the pages' warnings, and a note
/// if there are more rows.
pub(super) async fn collect_pages<T>(
    limit: usize,
    fetch_page: impl AsyncFn(v1::Page) -> Result<PageResponse<T>, Failure>,
) -> Result<Rows<T>, Failure> {
    let mut rows = Vec::new();
    let mut warnings = BTreeSet::new();
    let mut page_info = v1::PageInfo::default();
    loop {
        // Request one extra row, to detect whether more than `limit` rows match. If that size
        // overflows, 0 requests the coordinator's default page size.
        let page_size = u32::try_from(limit + 1 - rows.len()).unwrap_or(0);
        let page = fetch_page(v1::Page {
            size: page_size,
            after_key: page_info.next_key,
            applied_index: page_info.applied_index,
        })
        .await?;
        rows.extend(page.rows);
        warnings.extend(page.warnings);
        page_info = page.info.unwrap_or_default();
        if rows.len() > limit {
            rows.truncate(limit);
            print_message(&format!("note: more than {limit} rows match; the others are not shown"));
        } else if !page_info.next_key.is_empty() {
            continue;
        }
        print_warnings(&warnings);
        return Ok(Rows { rows, now: page_info.now.unwrap_or_default() });
    }
}
