//! The style sheet, the script and the icon, which are compiled into the program.
//!
//! For development, `YARD_PORTAL_ASSETS=portal/assets` reads them from disk for each request.

use crate::sessions::sha256;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use std::path::PathBuf;
use std::sync::LazyLock;

/// A served file: the concatenation of one or more source files.
struct Asset {
    name: &'static str,
    content_type: &'static str,
    /// The paths of the source files, relative to `portal/assets`.
    sources: &'static [&'static str],
    content: &'static str,
}

macro_rules! asset {
    ($name:literal, $content_type:literal, [$($source:literal),+]) => {
        Asset {
            name: $name,
            content_type: $content_type,
            sources: &[$($source),+],
            content: concat!($(include_str!(concat!("../assets/", $source))),+),
        }
    };
}

static ASSETS: [Asset; 3] = [
    asset!(
        "portal.css",
        "text/css; charset=utf-8",
        [
            "vendor/uPlot.min.css",
            "portal.css",
            "admin.css",
            "charts.css",
            "editor.css",
            "job.css",
            "logs.css",
            "previews.css",
            "tables.css"
        ]
    ),
    asset!(
        "portal.js",
        "text/javascript; charset=utf-8",
        [
            "vendor/uPlot.iife.min.js",
            "vendor/idiomorph.min.js",
            "chart_axes.js",
            "chart_data.js",
            "charts.js",
            "completion.js",
            "editor.js",
            "forms.js",
            "job.js",
            "tables.js",
            "portal.js"
        ]
    ),
    asset!("icon.svg", "image/svg+xml", ["icon.svg"]),
];

/// The relative URL of an asset. It includes a hash of all assets, and so changes whenever one of
/// them does. Browsers can therefore cache an asset forever.
pub(crate) fn versioned_url(name: &str) -> String {
    const VERSION_HASH_LEN: usize = 12;
    static CONTENT_HASH: LazyLock<String> = LazyLock::new(|| {
        let contents: String = ASSETS.iter().map(|asset| asset.content).collect();
        yard_runtime::digest::hex(&sha256(contents))
    });
    let version = if development_directory().is_some() {
        "development"
    } else {
        &CONTENT_HASH[..VERSION_HASH_LEN]
    };
    format!("assets/{version}/{name}")
}

/// Serves an asset. The version in its URL is ignored, since it only invalidates browser caches.
pub(crate) async fn serve(Path((_version, name)): Path<(String, String)>) -> Response {
    let Some(asset) = ASSETS.iter().find(|asset| asset.name == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let headers =
        |cache_control| [(CONTENT_TYPE, asset.content_type), (CACHE_CONTROL, cache_control)];
    let Some(directory) = development_directory() else {
        return (headers("max-age=31536000, immutable"), asset.content).into_response();
    };
    let mut content = String::new();
    for source in asset.sources {
        let path = directory.join(source);
        match tokio::fs::read_to_string(&path).await {
            Ok(text) => content += &text,
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot read a portal asset");
                return StatusCode::INTERNAL_SERVER_ERROR.into_response();
            }
        }
    }
    (headers("no-store"), content).into_response()
}

fn development_directory() -> Option<PathBuf> {
    std::env::var_os("YARD_PORTAL_ASSETS").filter(|path| !path.is_empty()).map(PathBuf::from)
}
