//! The attempts of a task on a time axis, and the ranks of one attempt.

use super::job_frame::{Frame, address};
use crate::html::{self, percent};
use crate::input::with_query;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1;

const PHASES: [&str; 3] = ["waiting", "preparing", "running"];
const NODES_SHOWN: usize = 128;

/// `attempts` come newest first.
pub(super) fn render(frame: &Frame, attempts: &[v1::Attempt]) -> Markup {
    let ms = |stamp: Option<v1::Stamp>| stamp.map(|it| it.cluster_ms);
    let end_ms = ms(frame.job.ended).unwrap_or(frame.now().cluster_ms);
    let is_complete = attempts.last().is_some_and(|it| it.attempt <= 1);
    let mut previous = ms(frame.job.submitted).filter(|_| is_complete);
    let bounds = |attempt: &v1::Attempt| {
        let ended = ms(attempt.ended).unwrap_or(end_ms);
        let granted = ms(attempt.granted).or(attempt.granted_cluster_ms).unwrap_or(ended);
        [
            previous.replace(ended).unwrap_or(granted),
            granted,
            ms(attempt.started).unwrap_or(ended),
            ended,
        ]
    };
    let rows: Vec<[u64; 4]> = attempts.iter().rev().map(bounds).collect();
    let first = rows[0][0];
    let last = rows[rows.len() - 1][3];
    let width = |from: u64, to: u64| {
        percent(to.saturating_sub(from) as f64 / last.saturating_sub(first) as f64)
    };
    let logs = address(frame.job.id, "/logs", frame.task);
    let rows = html! {
        @for (attempt, bounds) in attempts.iter().rev().zip(&rows) {
            @let number = attempt.attempt.to_string();
            @let state = text::attempt_state(attempt.state);
            tr {
                td { a href=(with_query(&logs, &[("attempt", &number)])) { "Attempt " (number) } }
                td.wide { svg.timeline aria-hidden="true" {
                    @for (phase, it) in PHASES.iter().zip(bounds.windows(2)) {
                        rect.(phase) x=(width(first, it[0])) width=(width(it[0], it[1]))
                            height="100%" rx="3" {}
                    }
                } }
                @for it in bounds.windows(2) {
                    td.num { (text::span(it[1].saturating_sub(it[0]))) }
                }
                td { (attempt.cause.as_ref().map_or(state, text::cause)) }
            }
        }
    };
    let titles = ["Attempt", "Time", ">Waiting", ">Preparing", ">Running", "Result"];
    html! {
        (html::table("Attempts", &titles, rows))
        div.legend {
            @for phase in PHASES { span.(phase) { (phase) } }
            @if !is_complete { "Earlier attempts: yard show " (frame.job.id) " --attempts" }
        }
    }
}

pub(super) fn ranks(frame: &Frame, attempt: &v1::Attempt) -> Markup {
    // The record of a finished attempt has neither the resources nor the exit of each node.
    let is_live = attempt.shares.iter().any(|it| it.amounts.is_some_and(|it| it.cpu_milli > 0));
    let logs = address(frame.job.id, "/logs", frame.task);
    let rows = html! {
        @for share in attempt.shares.iter().take(NODES_SHOWN) {
            @let (first, amounts) = (share.first_rank, share.amounts.unwrap_or_default());
            tr {
                td { (html::node_link(&share.node)) }
                td { (first) @if share.ranks > 1 { "–" (first + share.ranks - 1) } }
                @if is_live {
                    td {
                        @if let Some(exit) = &share.exit { (text::cause(exit)) }
                        @else if share.silent_cluster_ms.is_some() { (html::badge("Stalled")) }
                        @else { (html::badge(&text::assignment_state(share.state))) }
                    }
                    td.num { (share.gpu_uuids.len()) }
                    td.num { (text::cpus(amounts.cpu_milli)) }
                    td.num { (text::bytes(amounts.memory_bytes)) }
                }
                td {
                    a href=(with_query(&logs, &[("rank", &first.to_string())])) { "Rank " (first) }
                }
            }
        }
    };
    let live: &[&str] = if is_live { &["State", ">GPUs", ">CPUs", ">Memory"] } else { &[] };
    let titles = [&["Node", "Ranks"], live, &["Log"]].concat();
    html! {
        (html::table("Ranks", &titles, rows))
        @if attempt.shares.len() > NODES_SHOWN {
            p.muted { "The first " (NODES_SHOWN) " of " (attempt.shares.len()) " nodes." }
        }
        @if !attempt.spares.is_empty() { p.muted { "Spare nodes: " (attempt.spares.join(", ")) } }
    }
}
