//! `/compare`: the differences and the curves of two jobs or tasks.

use crate::app::Viewer;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::html::{self, card, layout::Page};
use crate::input::Query;
use crate::queries;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeSet;
use yard_present::output::Tone;
use yard_present::view::diff::{self, Side};
use yard_proto::v1;
use yard_sdk::inspect::side;

const POINTS_MAX: u32 = 1_000;
const CHARTS_MAX: usize = 12;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Pair {
    a: String,
    b: String,
}

pub(super) async fn page(viewer: Viewer, Query(Pair { a, b }): Query<Pair>) -> Response {
    let content = if a.is_empty() || b.is_empty() {
        html::empty("Name two jobs or tasks, such as `812`, `812[3]` or `812:best`.")
    } else {
        comparison(&viewer, a.trim(), b.trim())
            .await
            .unwrap_or_else(|error| html::banner(Tone::Bad, &error.line()))
    };
    let body = html! {
        form #filters .filters action="compare" {
            (html::input("First job", "a", &a, ""))
            (html::input("Second job", "b", &b, ""))
            button { "Compare" }
        }
        (content)
    };
    Page::new("Compare", body).show(&viewer)
}

async fn curves(viewer: &Viewer, side: &Side) -> Result<Vec<v1::MetricSeries>> {
    let task = side.task.as_ref().and_then(|it| it.tasks).map_or(0, |it| it.first);
    let Some(job) = side.details.job.as_ref().filter(|_| !side.values.is_empty()) else {
        return Ok(Vec::new());
    };
    queries::series(viewer, job.id, task, &[], POINTS_MAX).await
}

async fn comparison(viewer: &Viewer, a: &str, b: &str) -> Result<Markup> {
    let sides: [Side; 2] = tokio::try_join!(side(viewer, a), side(viewer, b))?.into();
    let all = [curves(viewer, &sides[0]).await?, curves(viewer, &sides[1]).await?];
    let names: BTreeSet<&String> = all.iter().flatten().map(|it| &it.name).collect();
    viewer.add_warnings(
        (names.len() > CHARTS_MAX)
            .then(|| format!("{CHARTS_MAX} of {} metrics have a chart", names.len())),
    );
    let chart = |name: &String| {
        let series = sides.iter().zip(&all).map(|(side, all)| {
            Series::joined(side.label.clone(), all.iter().filter(|it| it.name == *name))
        });
        Chart { title: name.clone(), series: series.collect(), ..Default::default() }
    };
    let rows = html! {
        @for it in diff::compare(&sides) { tr {
            td { (it.field) }
            @if let Some(patch) = it.patch { td colspan="2" { pre { (patch) } } }
            @else { @for value in it.values { td.wrap { (value.unwrap_or("-".into())) } } }
        } }
    };
    let table = if rows.0.is_empty() {
        html::empty("No differences.")
    } else {
        html::table("Differences", &["Field", &sides[0].label, &sides[1].label], rows)
    };
    Ok(html! {
        div #curves .charts { @for name in names.into_iter().take(CHARTS_MAX) { (chart(name)) } }
        (card("Differences", table))
    })
}
