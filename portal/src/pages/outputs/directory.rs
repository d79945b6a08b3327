//! A directory in an output: thumbnails of its images, and a table of its other entries.

use super::{OutputUrls, output_urls, path_card, render_file_name};
use crate::files::{FileQuery, image};
use crate::html::{self, sorting::natural_sort_key};
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::{self, FileKind};

/// Nodes list names by their bytes, so numbered names are in order only within a page.
pub(super) const PAGE_SIZE: u32 = 1_000;
/// A thumbnail is the whole image, which the browser loads when it scrolls into view.
const THUMBNAIL_BYTES_MAX: u64 = 4 << 20;

pub(super) fn render(
    job_id: u64,
    query: &FileQuery,
    listing: &v1::ListFilesResponse,
    page_url: &str,
) -> Markup {
    let urls_of = |path: &str| output_urls(job_id, query, &query.node, path);
    let entry_urls = |entry: &v1::FileEntry| urls_of(&format!("{}/{}", query.path, entry.name));
    let mut entries = Vec::from_iter(&listing.entries);
    entries.sort_by_cached_key(|entry| natural_sort_key(&entry.name));
    let (images, others): (Vec<_>, Vec<_>) = entries
        .into_iter()
        .partition(|entry| is_image(entry) && entry.size_bytes <= THUMBNAIL_BYTES_MAX);
    let rows = html! { @for entry in &others { (row(entry, &entry_urls(entry))) } };
    let next_key = listing.page.as_ref().map_or("", |page| &page.next_key);
    let body = html! {
        @if listing.entries.is_empty() { (html::empty_state("The directory is empty.")) }
        @if !others.is_empty() {
            // A leading `>` right-aligns a column.
            (html::table("Files", &["Name", ">Size", "Modified", "Download"], rows))
        }
        @if others.iter().copied().any(is_image) {
            p.muted { "Images over " (text::bytes(THUMBNAIL_BYTES_MAX)) " have no thumbnail." }
        }
        @if !images.is_empty() {
            div #thumbnails { @for entry in images { (thumbnail(entry, &entry_urls(entry))) } }
        }
        (html::pager(page_url, next_key))
    };
    let button = html! { a.button href=(urls_of(&query.path).download) { "Download as tar" } };
    path_card(job_id, query, button, body)
}

fn is_image(entry: &v1::FileEntry) -> bool {
    let has_content = entry.kind() == FileKind::File && entry.size_bytes > 0;
    let has_utf8_name = !entry.not_utf8;
    has_content && has_utf8_name && image::has_image_name(&entry.name)
}

fn thumbnail(entry: &v1::FileEntry, urls: &OutputUrls) -> Markup {
    html! {
        a href=(urls.preview) {
            img.user-image loading="lazy" src=(urls.image_source(entry)) alt="";
            (render_file_name(&entry.name))
            small.muted { (text::bytes(entry.size_bytes)) }
        }
    }
}

fn row(entry: &v1::FileEntry, urls: &OutputUrls) -> Markup {
    let name = render_file_name(&entry.name);
    let kind = if entry.not_utf8 { FileKind::Other } else { entry.kind() };
    html! {
        tr {
            td.wrap {
                @match kind {
                    FileKind::Directory => a href=(urls.browse) { (name) "/" },
                    FileKind::File => a href=(urls.preview) { (name) },
                    FileKind::Link => {
                        a href=(urls.preview) { (name) }
                        " → " (render_file_name(&entry.link_target))
                    }
                    FileKind::Other | FileKind::Unspecified => {
                        (name) span.muted { " (cannot be downloaded)" }
                    }
                }
            }
            td.num { @if entry.kind() == FileKind::File { (text::bytes(entry.size_bytes)) } }
            // Checkpoints and the coordinators' copies have no times.
            td { @if entry.modified_wall_ms > 0 { (html::timestamp(entry.modified_wall_ms)) } }
            td {
                @if matches!(kind, FileKind::File | FileKind::Directory | FileKind::Link) {
                    a href=(urls.download) aria-label={ "Download " (entry.name) } { "Download" }
                }
            }
        }
    }
}
