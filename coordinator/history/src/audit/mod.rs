//! Audit records: which user changed which object, and when.

mod describe;
mod settings;

pub use describe::build_audit_records;

use crate::database::{ReadTransaction, Result, WriteTransaction};
use rusqlite::params;
use yard_proto::internal::HistoryRecord;
use yard_proto::internal::history_record::Payload;
use yard_proto::v1;

/// The pagination key of an audit record, which the column `audit.position` stores. It sorts by
/// time, and is the same on all coordinators, so that any of them can serve the next page.
pub(crate) fn page_key(wall_ms: u64, record_key: &str) -> String {
    format!("{wall_ms:016x}{record_key}")
}

impl WriteTransaction<'_> {
    /// Adds an audit record, which is stored with the sequence number `seq`, to the index table
    /// `audit`.
    pub(crate) fn index_audit_record(
        &self,
        seq: i64,
        record_key: &str,
        record: &v1::AuditRecord,
    ) -> Result<()> {
        self.execute(
            "INSERT INTO audit VALUES (?, ?, ?, ?)",
            params![seq, page_key(record.wall_ms, record_key), record.user, record.object],
        )
    }
}

impl ReadTransaction<'_> {
    /// Lists the matching audit records, newest first, each with its pagination key.
    pub fn list_audit(
        &self,
        request: &v1::AuditRequest,
        rows_max: usize,
    ) -> Result<Vec<(String, v1::AuditRecord)>> {
        // Choose the SQL index and the filter. `?1` is the requested object and `?2` the user; an
        // empty one matches every record.
        let (indexed_column, condition) = match (request.object.is_empty(), request.user.is_empty())
        {
            (false, _) => ("object", "object = ?1 AND ?2 IN ('', user)"),
            (true, false) => ("user", "user = ?2"),
            (true, true) => ("position", "true"),
        };
        let sql = format!(
            "SELECT body, seq, key FROM audit INDEXED BY audit_{indexed_column}
             CROSS JOIN records USING (seq)
             WHERE {condition} AND position >= ?3 AND position < ?4 ORDER BY position DESC"
        );
        // Pages go backward in time, so the previous page's last key is this page's upper bound.
        let after_key =
            request.page.as_ref().map(|page| page.after_key.clone()).filter(|key| !key.is_empty());
        let end_key =
            after_key.unwrap_or_else(|| page_key(request.until_wall_ms.unwrap_or(u64::MAX), ""));
        let start_key = page_key(request.since_wall_ms, "");
        let records = self.query_records(
            &sql,
            params![request.object, request.user, start_key, end_key],
            rows_max,
        )?;
        let with_page_key = |HistoryRecord { key, payload, .. }| match payload {
            Some(Payload::Audit(record)) => Some((page_key(record.wall_ms, &key), record)),
            _ => None,
        };
        Ok(records.into_iter().filter_map(with_page_key).collect())
    }
}
