//! The REST API. Registering an operation adds both its route and its OpenAPI description.

mod reads;
mod schema;

use crate::actions::{self, Outcome};
use crate::app::{App, Viewer};
use crate::error::{Result, WebError};
use crate::input::{self, Query};
use crate::{files, logs, submit};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use yard_present::output::Tone;

const ROOT: &str = "/api/v1";

pub(crate) fn json(value: &impl Serialize) -> Response {
    let text = serde_json::to_string(value).expect("our types have only strings as keys");
    ([(CONTENT_TYPE, "application/json")], text + "\n").into_response()
}

pub(crate) fn routes() -> Router<Arc<App>> {
    let mut api = Api { router: Router::new(), paths: json!({}) };
    reads::register(&mut api);
    let bytes = json!({"application/octet-stream": {}});
    api.get("/jobs/{id}/logs", "Download the log of a rank", bytes.clone(), logs::download);
    api.get("/jobs/{id}/download", "Download an output file or directory", bytes, files::download);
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
    let paths = Arc::new(api.paths);
    let describe =
        move |State(app): State<Arc<App>>| std::future::ready(json(&document(&app, &paths)));
    api.router.route(&format!("{ROOT}/openapi.json"), get(describe))
}

fn document(app: &App, paths: &Value) -> Value {
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Trainyard", "version": env!("CARGO_PKG_VERSION")},
        "servers": [{"url": format!("{}{}", app.site.base(), &ROOT[1..])}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": {"Error": schema::of::<WebError>(), "Outcome": schema::of::<Outcome>()},
        },
    })
}

/// A path parameter, a query or a request body.
trait Input: DeserializeOwned + JsonSchema + Send + 'static {}
impl<T: DeserializeOwned + JsonSchema + Send + 'static> Input for T {}

struct Api {
    router: Router<Arc<App>>,
    paths: Value,
}

impl Api {
    /// `content` describes the response.
    fn get<P: Input, Q: Input, F>(
        &mut self,
        path: &str,
        summary: &str,
        content: Value,
        run: fn(Viewer, P, Q) -> F,
    ) where
        F: Future<Output = Result<Response>> + Send + 'static,
    {
        self.route(
            &format!("{ROOT}{path}"),
            get(move |viewer, Path(id), Query(query)| run(viewer, id, query)),
        );
        self.paths[path]["get"] =
            operation(path, summary, schema::of::<P>(), &schema::of::<Q>(), content);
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
        let mut operation =
            operation(path, summary, schema::of::<P>(), &Value::Null, component("Outcome"));
        let body = schema::of::<B>();
        let required = body["required"].is_array();
        operation["requestBody"] = json!({"required": required, "content": schema::content(body)});
        self.paths[path]["post"] = operation;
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

fn operation(path: &str, summary: &str, id: Value, query: &Value, content: Value) -> Value {
    let name = path.split(['{', '}']).nth(1);
    let id = name.map(|name| json!({"name": name, "in": "path", "required": true, "schema": id}));
    let fields = query["properties"].as_object().into_iter().flatten().map(|(name, schema)| {
        let mut schema = schema.clone();
        // A query has no null; an optional parameter is left out.
        if schema["type"].is_array() {
            schema["type"] = schema["type"][0].take();
            schema.as_object_mut().and_then(|it| it.remove("default"));
        }
        json!({"name": name, "in": "query", "schema": schema})
    });
    let words = summary.split(' ').filter(|word| !["a", "an", "the"].contains(word));
    json!({
        "summary": summary,
        "operationId": words.collect::<Vec<_>>().join("_").to_lowercase(),
        "parameters": id.into_iter().chain(fields).collect::<Vec<_>>(),
        "responses": {
            "200": {"description": "Success", "content": content},
            "default": {"description": "Failure", "content": component("Error")},
        },
    })
}

fn component(name: &str) -> Value {
    schema::content(json!({"$ref": format!("#/components/schemas/{name}")}))
}
