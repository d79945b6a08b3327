//! The REST API. Registering an operation adds both its route and its OpenAPI description.

mod openapi;
mod reads;

use crate::actions::{self, Outcome};
use crate::app::{App, Viewer};
use crate::error::Result;
use crate::input::{self, Query};
use crate::{files, logs, submit};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use bytes::Bytes;
use openapi::OpenApi;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::sync::Arc;
use yard_present::json::to_value;
use yard_present::output::Tone;

const ROOT: &str = "/api/v1";

pub(crate) fn json(value: &impl Serialize) -> Response {
    let text = serde_json::to_string(value).expect("our types have only strings as keys");
    ([(CONTENT_TYPE, "application/json")], text + "\n").into_response()
}

pub(crate) fn routes() -> Router<Arc<App>> {
    let Api { router, openapi } = operations();
    let document = Arc::new(openapi.finish());
    let describe = move |State(app): State<Arc<App>>| {
        let mut document = (*document).clone();
        document["servers"] = json!([{"url": format!("{}{}", app.site.base(), &ROOT[1..])}]);
        std::future::ready(json(&document))
    };
    router.route(&format!("{ROOT}/openapi.json"), get(describe))
}

fn operations() -> Api {
    let mut api = Api { router: Router::new(), openapi: OpenApi::new() };
    reads::register(&mut api);
    api.download("/jobs/{id}/logs", "Download the log of a rank", logs::download);
    api.download("/jobs/{id}/download", "Download an output file or directory", files::download);
    api.post("/jobs", "Submit a job", |viewer, (), job| async move {
        submit::submit(&viewer, job).await
    });
    api.action("/jobs/{id}/cancel", "Cancel a job", actions::cancel);
    api.action("/jobs/{id}/hold", "Hold a job", actions::hold);
    api.action("/jobs/{id}/release", "Release a job", actions::release);
    api.action("/jobs/{id}/suspend", "Suspend a job", actions::suspend);
    api.action("/jobs/{id}/resume", "Resume a job", actions::resume);
    api.action("/jobs/{id}/rerun", "Rerun a job", actions::rerun);
    api.action("/nodes/{name}/drain", "Drain a node", actions::drain);
    api.action("/nodes/{name}/undrain", "Undrain a node", actions::undrain);
    api.action("/pools/{name}/resize", "Resize a pool", actions::resize);
    api
}

/// A path parameter, a query or a request body.
trait Input: DeserializeOwned + JsonSchema + Send + 'static {}
impl<T: DeserializeOwned + JsonSchema + Send + 'static> Input for T {}

struct Api {
    router: Router<Arc<App>>,
    openapi: OpenApi,
}

impl Api {
    /// The response's schema is that of the type that `run` returns.
    fn get<P: Input, Q: Input, R, F>(
        &mut self,
        path: &str,
        summary: &str,
        run: fn(Viewer, P, Q) -> F,
    ) where
        R: Serialize + JsonSchema + 'static,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let handler = move |viewer, Path(id), Query(query)| async move {
            run(viewer, id, query).await.map(|response| json(&to_value(response)))
        };
        self.route(&format!("{ROOT}{path}"), get(handler));
        let content = self.openapi.json_response::<R>();
        self.openapi.get::<P, Q>(path, summary, content);
    }

    fn download<P: Input, Q: Input, F>(
        &mut self,
        path: &str,
        summary: &str,
        run: fn(Viewer, P, Q) -> F,
    ) where
        F: Future<Output = Result<Response>> + Send + 'static,
    {
        let handler = move |viewer, Path(id), Query(query)| run(viewer, id, query);
        self.route(&format!("{ROOT}{path}"), get(handler));
        self.openapi.get::<P, Q>(path, summary, json!({"application/octet-stream": {}}));
    }

    fn post<P: Input, B: Input, F>(&mut self, path: &str, summary: &str, run: fn(Viewer, P, B) -> F)
    where
        F: Future<Output = Result<Outcome>> + Send + 'static,
    {
        // A parameter such as `?dry_run=true` must not be ignored.
        let handler = move |viewer, Path(id), Query(actions::Nothing {}), body: Bytes| async move {
            run(viewer, id, input::json(&body)?).await.map(|outcome| json(&outcome))
        };
        self.route(&format!("{ROOT}{path}"), post(handler));
        self.openapi.post::<P, B, Outcome>(path, summary);
    }

    /// Also accepts the action from a form, and returns to the page of its object.
    fn action<P: Input, B: Input, F>(
        &mut self,
        path: &str,
        summary: &str,
        run: fn(Viewer, P, B) -> F,
    ) where
        F: Future<Output = Result<Outcome>> + Send + 'static,
    {
        self.post(path, summary, run);
        let handler = move |viewer: Viewer, Path(id), body: Bytes| async move {
            let app = Arc::clone(&viewer.app);
            let session = Arc::clone(&viewer.session);
            let page = viewer.address.rsplit_once('/').unwrap_or_default().0.to_string();
            match async { run(viewer, id, input::form(&body)?).await }.await {
                Ok(outcome) => app.site.redirect(&outcome.flash(&session).unwrap_or(page)),
                Err(error) => {
                    *crate::sessions::lock(&session.flash) = vec![(Tone::Bad, error.line())];
                    app.site.redirect(&page)
                }
            }
        };
        self.route(path, post(handler));
    }

    fn route(&mut self, path: &str, handler: MethodRouter<Arc<App>>) {
        self.router = std::mem::take(&mut self.router).route(path, handler);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_have_named_schemas_with_required_and_described_keys() {
        let document = operations().openapi.finish();
        let content = &document["paths"]["/jobs"]["get"]["responses"]["200"]["content"];
        assert_eq!(content["application/json"]["schema"]["$ref"], "#/components/schemas/JobPage");
        let schemas = &document["components"]["schemas"];
        let held = &schemas["Job"]["properties"]["held"];
        assert_eq!(held["type"], json!(["string", "null"]));
        assert!(held["description"].is_string());
        let required = schemas["JobDetailsObject"]["required"].as_array().unwrap();
        assert!(required.contains(&json!("held")) && !required.contains(&json!("search")));
        for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
            let (pointer, _) = reference.split_once('"').unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer} does not exist");
        }
    }
}
