//! Serves a user's image for an `<img>` element.
//!
//! **Invariant.** The media type comes from a fixed list, and no response can run as a page. Raster
//! formats are recognized by their first bytes, whatever the file's name. An SVG file can contain
//! scripts, which an `<img>` element never runs. If its URL is opened directly, the browser
//! downloads the file. In addition, every image is sandboxed.

use super::body::{content_disposition, send_bytes, send_file, streamed_body};
use crate::error::{Result, WebError};
use crate::preview::extension;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use yard_client::Client;
use yard_present::text;
use yard_proto::v1;

/// The largest image that is shown.
pub(crate) const IMAGE_BYTES_MAX: u64 = 20 << 20;
pub(crate) const SVG_TYPE: &str = "image/svg+xml";
const EXTENSIONS: [&str; 8] = ["avif", "bmp", "gif", "jpeg", "jpg", "png", "svg", "webp"];
/// The content security policy of an image. It allows inline styles and embedded raster images,
/// because plotting libraries put both into their SVG files.
const IMAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; sandbox";

/// Whether a file is probably an image, for listings, which do not read files.
pub(crate) fn has_image_name(name: &str) -> bool {
    EXTENSIONS.contains(&extension(name).as_str())
}

/// The media type of a file that starts with `head`; `None` unless browsers show it as an image.
pub(crate) fn media_type(name: &str, head: &[u8]) -> Option<&'static str> {
    let has_at = |offset: usize, magic: &[u8]| {
        head.get(offset..).is_some_and(|rest| rest.starts_with(magic))
    };
    let is_svg = || extension(name) == "svg" && head.windows(4).any(|tag| tag == b"<svg");
    let candidates = [
        ("image/png", has_at(0, b"\x89PNG\r\n\x1a\n")),
        ("image/jpeg", has_at(0, b"\xff\xd8\xff")),
        ("image/gif", has_at(0, b"GIF87a") || has_at(0, b"GIF89a")),
        ("image/webp", has_at(0, b"RIFF") && has_at(8, b"WEBP")),
        ("image/avif", has_at(4, b"ftypavif")),
        // A text file can start with `BM` too, so also require the zeros of BMP's reserved field.
        ("image/bmp", has_at(0, b"BM") && has_at(6, &[0; 4])),
        (SVG_TYPE, is_svg()),
    ];
    candidates.into_iter().find_map(|(media_type, is_match)| is_match.then_some(media_type))
}

pub(crate) async fn respond(
    client: &Client,
    location: v1::FilePlace,
    name: &str,
) -> Result<Response> {
    let place = Some(location);
    let request = v1::ReadFileRequest { place, len: IMAGE_BYTES_MAX, ..Default::default() };
    let mut file = client.read_file(request);
    let v1::ReadFileResponse { data, size_bytes, .. } = file.next().await?.unwrap_or_default();
    let refusal = |reason: &str| {
        let message = format!("cannot show {name}: {reason}");
        WebError::new(StatusCode::UNPROCESSABLE_ENTITY, message, "download the file")
    };
    let media_type = media_type(name, &data).ok_or_else(|| refusal("the file is not an image"))?;
    if size_bytes > IMAGE_BYTES_MAX {
        return Err(refusal(&format!("the image is larger than {}", text::bytes(IMAGE_BYTES_MAX))));
    }
    let disposition = if media_type == SVG_TYPE { "attachment" } else { "inline" };
    let headers = [
        (CONTENT_TYPE, media_type),
        (CONTENT_DISPOSITION, &content_disposition(disposition, name)),
        (CONTENT_SECURITY_POLICY, IMAGE_POLICY),
    ];
    let body = streamed_body(move |sender| async move {
        let offset = data.len() as u64;
        send_bytes(&sender, data).await?;
        send_file(file, offset, size_bytes, &sender).await
    });
    Ok((headers, body).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_does_not_make_a_file_an_image() {
        assert_eq!(media_type("a.html", b"\x89PNG\r\n\x1a\n<script>"), Some("image/png"));
        assert_eq!(media_type("a.SVG", b"<?xml?><svg>"), Some(SVG_TYPE));
        for (name, content) in
            [("a.png", "<html><svg>"), ("a.svg", "<html>"), ("a.bmp", "BMI,age,sex"), ("a.png", "")]
        {
            assert_eq!(media_type(name, content.as_bytes()), None, "{name}");
        }
    }
}
