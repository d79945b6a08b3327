//! Parses query strings, forms and JSON bodies, with errors that name the field. Also builds URLs.

use crate::error::{INVALID_REQUEST, Result, WebError};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::de::{DeserializeOwned, Deserializer};
use url::form_urlencoded;

/// The query string of a request.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = WebError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Query<T>> {
        parse_form(parts.uri.query().unwrap_or_default().as_bytes()).map(Query)
    }
}

/// Parses a form. A field that was left empty counts as absent.
pub(crate) fn parse_form<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let filled_fields = form_urlencoded::parse(bytes).filter(|(_, value)| !value.trim().is_empty());
    let text = form_urlencoded::Serializer::new(String::new()).extend_pairs(filled_fields).finish();
    deserialize_with_field_path(serde_urlencoded::Deserializer::new(form_urlencoded::parse(
        text.as_bytes(),
    )))
}

/// Parses a JSON object. An empty body counts as `{}`.
pub(crate) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let object = serde_json::from_slice(if bytes.is_empty() { b"{}" } else { bytes });
    let invalid_body =
        |error| WebError::invalid(format!("invalid request body: {error}"), "send a JSON object");
    deserialize_with_field_path(serde_json::Value::Object(object.map_err(invalid_body)?))
}

fn deserialize_with_field_path<'a, T: DeserializeOwned>(
    deserializer: impl Deserializer<'a>,
) -> Result<T> {
    serde_path_to_error::deserialize(deserializer).map_err(|error| {
        let message = format!("{INVALID_REQUEST}{error}");
        WebError::invalid(message, /* fix */ "").in_field(error.path().to_string())
    })
}

/// Returns `url` with the query parameters in `changes` added or replaced. An empty value removes a
/// parameter.
pub(crate) fn with_query(url: &str, changes: &[(&str, &str)]) -> String {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let unchanged_pairs = form_urlencoded::parse(query.as_bytes())
        .filter(|(key, _)| changes.iter().all(|(changed_key, _)| *changed_key != *key));
    let pairs =
        unchanged_pairs.chain(changes.iter().map(|&(key, value)| (key.into(), value.into())));
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs.filter(|(_, value)| !value.is_empty()))
        .finish();
    if query.is_empty() { path.into() } else { format!("{path}?{query}") }
}

/// The query parameters of `url`, each as its name and value. As in a form, a parameter that was
/// left empty counts as absent.
pub(crate) fn query_pairs(url: &str) -> impl Iterator<Item = (String, String)> {
    let (_path, query) = url.split_once('?').unwrap_or_default();
    let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
    pairs.filter(|(_, value)| !value.trim().is_empty())
}

/// All values of the query parameter `name`, which may be repeated.
pub(crate) fn query_values(url: &str, name: &str) -> Vec<String> {
    query_pairs(url).filter(|(key, _)| key == name).map(|(_, value)| value).collect()
}

/// Percent-encodes a path segment.
pub(crate) fn encode_segment(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes())
        .collect::<String>()
        .replace('+', "%20")
        .replace('*', "%2A")
}
