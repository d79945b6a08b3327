//! The style sheet, the script and the icon, which are compiled into the program.

use crate::sessions::sha256;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use std::sync::LazyLock;

const STYLE: &str =
    concat!(include_str!("../assets/vendor/uPlot.min.css"), include_str!("../assets/portal.css"));
const SCRIPT: &str = concat!(
    include_str!("../assets/vendor/uPlot.iife.min.js"),
    include_str!("../assets/vendor/idiomorph.min.js"),
    include_str!("../assets/charts.js"),
    include_str!("../assets/portal.js"),
);
const ICON: &str = include_str!("../assets/icon.svg");

/// The address of an asset. It changes with the content, so browsers can cache it forever.
pub(crate) fn address(name: &str) -> String {
    static VERSION: LazyLock<String> =
        LazyLock::new(|| yard_runtime::digest::hex(&sha256([STYLE, SCRIPT, ICON].concat())));
    format!("assets/{}/{name}", &VERSION[..12])
}

pub(crate) async fn serve(Path((_, name)): Path<(String, String)>) -> Response {
    let (kind, text) = match name.as_str() {
        "portal.css" => ("text/css; charset=utf-8", STYLE),
        "portal.js" => ("text/javascript; charset=utf-8", SCRIPT),
        "icon.svg" => ("image/svg+xml", ICON),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    ([(CONTENT_TYPE, kind), (CACHE_CONTROL, "max-age=31536000, immutable")], text).into_response()
}
