//! `usage` and `audit`, and searches of the job history.

use crate::args::{AuditArgs, PastTime, UsageArgs};
use crate::failure::{Failure, exit};
use crate::output::{say, warn};
use crate::session::Session;
use std::collections::BTreeSet;
use yard_present::view;
use yard_proto::v1;
use yard_sdk::pages::Rows;
use yard_sdk::select::resolve_one;

/// Jobs that are listed without `--limit`.
const JOBS_MAX: usize = 200_000;

/// The bounds of `--since` and `--until`, in milliseconds since 1970.
pub(super) fn period(
    since: Option<PastTime>,
    until: Option<PastTime>,
) -> Result<(u64, Option<u64>), Failure> {
    let since = since.map_or(0, PastTime::wall_ms);
    let until = until.map(PastTime::wall_ms);
    if let Some(until) = until.filter(|until| *until <= since) {
        let [since, until] = [since, until].map(yard_present::text::moment);
        return Err(Failure::usage(
            format!("--until ({until}) is not after --since ({since})"),
            "give an earlier --since",
        ));
    }
    Ok((since, until))
}

pub(crate) async fn usage(session: &Session, args: &UsageArgs) -> Result<u8, Failure> {
    let (since_wall_ms, until_wall_ms) = period(Some(args.since), args.until)?;
    let group = v1::UsageGroup::from_str_name(&format!("USAGE_GROUP_{}", args.by.to_uppercase()));
    let group = group.unwrap_or_default().into();
    let workspace = args.workspace.clone().unwrap_or_default();
    let report = session
        .client
        .usage_report(v1::UsageReportRequest { group, since_wall_ms, until_wall_ms, workspace })
        .await?;
    session.list(&view::history::usage(&args.by, &report.rows, session.format))?;
    view::history::usage_notes(&report).iter().for_each(|note| say(note));
    warn(&report.warnings);
    Ok(0)
}

pub(crate) async fn audit(session: &Session, args: &AuditArgs) -> Result<u8, Failure> {
    let (since_wall_ms, until_wall_ms) = period(args.since, args.until)?;
    let user = args.user.clone().unwrap_or_default();
    let mut object = args.object.join(" ");
    if let Some(job) = object.strip_prefix("job ") {
        object = format!("job {}", resolve_one(session, job).await?.whole("audit")?);
    }
    let request = v1::AuditRequest { page: None, user, object, since_wall_ms, until_wall_ms };
    let page = async |page| {
        let answer =
            session.client.audit(v1::AuditRequest { page: Some(page), ..request.clone() }).await?;
        Ok(Page { rows: answer.records, info: answer.page, warnings: answer.warnings })
    };
    let mut records = collect(args.limit as usize, page).await?.rows;
    records.reverse();
    if records.is_empty() {
        say("note: no records match; `yard audit` without filters shows the users and objects");
    }
    session.list(&view::history::audit(&records)).map(|()| 0)
}

/// The newest jobs that match, oldest first.
pub(super) async fn jobs(
    session: &Session,
    request: v1::ListJobsRequest,
    limit: Option<u32>,
) -> Result<Rows<v1::Job>, Failure> {
    let has_new_filter = !request.labels.is_empty()
        || request.ended_since_wall_ms > 0
        || request.ended_until_wall_ms.is_some();
    let page = async |page| {
        let request =
            v1::ListJobsRequest { page: Some(page), newest_first: true, ..request.clone() };
        let answer = session.client.jobs(request).await?;
        if has_new_filter && !answer.supports_history {
            let message = "the coordinator cannot filter by label or date";
            return Err(Failure::new(exit::REFUSED, message, "upgrade it to version 0.6.0"));
        }
        Ok(Page { rows: answer.jobs, info: answer.page, warnings: answer.warnings })
    };
    let mut found = collect(limit.map_or(JOBS_MAX, |limit| limit as usize), page).await?;
    found.rows.reverse();
    Ok(found)
}

/// One response of a paged call.
pub(super) struct Page<T> {
    pub(super) rows: Vec<T>,
    pub(super) info: Option<v1::PageInfo>,
    pub(super) warnings: Vec<String>,
}

/// Reads up to `limit` rows. Prints the pages' warnings, and a note if there are more rows.
pub(super) async fn collect<T>(
    limit: usize,
    read: impl AsyncFn(v1::Page) -> Result<Page<T>, Failure>,
) -> Result<Rows<T>, Failure> {
    let mut rows = Vec::new();
    let mut warnings = BTreeSet::new();
    let mut info = v1::PageInfo::default();
    loop {
        let size = u32::try_from(limit + 1 - rows.len()).unwrap_or(0);
        let page =
            read(v1::Page { size, after_key: info.next_key, applied_index: info.applied_index })
                .await?;
        rows.extend(page.rows);
        warnings.extend(page.warnings);
        info = page.info.unwrap_or_default();
        if rows.len() > limit {
            rows.truncate(limit);
            say(&format!("note: more than {limit} rows match; the others are not shown"));
        } else if !info.next_key.is_empty() {
            continue;
        }
        warn(&warnings);
        return Ok(Rows { rows, now: info.now.unwrap_or_default() });
    }
}
