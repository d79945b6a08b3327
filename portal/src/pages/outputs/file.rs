//! The preview of a file. The file is shown as escaped text or through an `<img>` element. Its
//! content is never inserted into the page as markup.

use super::{OutputUrls, items, output_urls, path_card};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::file_part::{FilePart, read_part};
use crate::files::image::{self, IMAGE_BYTES_MAX, SVG_TYPE};
use crate::files::{self, FileQuery};
use crate::html;
use crate::input::with_query;
use crate::pages::job_frame::JobFrame;
use crate::preview::{self, Content, Format, PREVIEW_BYTES_MAX, Preview, Table};
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1;

pub(super) async fn render(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &FileQuery,
    location: &v1::FilePlace,
    as_text: bool,
) -> Result<Markup> {
    let client = &viewer.client;
    let (head, entry) = tokio::join!(
        read_part(client, location, /* offset */ 0, PREVIEW_BYTES_MAX),
        files::find_entry(client, location),
    );
    let FilePart { bytes, size_bytes } = head?;
    let entry = v1::FileEntry { size_bytes, ..entry.unwrap_or_default() };
    let name = query.file_name();
    let urls = output_urls(location.job_id, query, &query.node, &query.path);
    let image_type = image::media_type(name, &bytes);
    let content = match image_type {
        _ if size_bytes == 0 => html::empty_state("The file is empty."),
        _ if as_text => render_preview(&preview::build(Format::Text, &bytes, size_bytes)),
        Some(_) => render_image(name, &entry, &urls),
        None => match items::render(viewer, frame, location).await? {
            Some(table) => table,
            None => render_preview(&preview::build(Format::of(name), &bytes, size_bytes)),
        },
    };
    let is_raster_image = image_type.is_some_and(|media_type| media_type != SVG_TYPE);
    let has_formatted_view = image_type == Some(SVG_TYPE) || Format::of(name) != Format::Text;
    let buttons = html! {
        @if as_text {
            a.button href=(urls.preview) { "Show formatted" }
        } @else if has_formatted_view {
            a.button href=(with_query(&urls.preview, &[("text", "true")])) { "Show as text" }
        }
        @if is_raster_image && size_bytes <= IMAGE_BYTES_MAX {
            a.button href=(urls.image) { "Full size" }
        }
        a.button href=(urls.download) { "Download" }
    };
    let body = html! {
        p.muted {
            (text::bytes(size_bytes))
            @if entry.modified_wall_ms > 0 {
                ", modified " (html::timestamp(entry.modified_wall_ms))
            }
        }
        (content)
    };
    Ok(path_card(location.job_id, query, buttons, body))
}

fn render_image(name: &str, entry: &v1::FileEntry, urls: &OutputUrls) -> Markup {
    if entry.size_bytes > IMAGE_BYTES_MAX {
        let limit = text::bytes(IMAGE_BYTES_MAX);
        return html::empty_state(&format!("Images over {limit} have no preview. Download it."));
    }
    html! { img #preview .user-image src=(urls.image_source(entry)) alt=(name); }
}

fn render_preview(Preview { content, notes }: &Preview) -> Markup {
    html! {
        @if !notes.is_empty() { p.banner.warn { (notes.join(" ")) } }
        @match content {
            Content::Binary => (html::empty_state("The file has binary data, and no preview.")),
            Content::Lines(lines) => {
                div #preview .lines tabindex="0" role="group" aria-label="File content" {
                    @for line in lines { div { (line) } }
                }
            }
            Content::Table(table) => (render_table(table)),
        }
    }
}

/// Does not use `html::table`, which treats a leading `>` in a title as an alignment mark. These
/// titles come from the file, and must be shown unchanged.
fn render_table(table: &Table) -> Markup {
    let columns = 0..table.titles.len();
    let numeric_columns: Vec<bool> = columns.map(|column| table.is_numeric(column)).collect();
    html! {
        div #preview .scroll.cells tabindex="0" role="group" aria-label="File content" {
            table {
                thead { tr {
                    th.num { "Row" }
                    @for (title, &is_numeric) in table.titles.iter().zip(&numeric_columns) {
                        th.num[is_numeric] { @if title.trim().is_empty() { "(no title)" } (title) }
                    }
                } }
                tbody {
                    @for (row, number) in table.rows.iter().zip(1..) { tr {
                        td.num.muted { (number) }
                        @for (column, &is_numeric) in numeric_columns.iter().enumerate() {
                            td.num[is_numeric] { (row.get(column).map_or("", String::as_str)) }
                        }
                    } }
                }
            }
        }
    }
}
