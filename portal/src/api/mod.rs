//! The REST API. Registering an operation adds both its route and its OpenAPI description.

mod named_schemas;
mod openapi;
mod pools;
mod reads;

use crate::actions::{self, NoParameters, Outcome};
use crate::app::{App, AuthenticatedUser};
use crate::error::Result;
use crate::input::{self, Query};
use crate::{files, logs, submit};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use bytes::Bytes;
use openapi::OpenApiBuilder;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::sync::Arc;
use yard_present::json::to_value;

const PATH_PREFIX: &str = "/api/v1";

pub(crate) fn json_response(value: &impl Serialize) -> Response {
    let text = serde_json::to_string(value).expect("our types have only strings as keys");
    ([(CONTENT_TYPE, "application/json")], text + "\n").into_response()
}

pub(crate) fn routes() -> Router<Arc<App>> {
    let ApiBuilder { router, openapi } = register_operations();
    let document = Arc::new(openapi.finish());
    let serve_document = move |State(app): State<Arc<App>>| {
        let mut document = (*document).clone();
        let server_url = format!("{}{}", app.site.base_path(), PATH_PREFIX.trim_start_matches('/'));
        document["servers"] = json!([{"url": server_url}]);
        std::future::ready(json_response(&document))
    };
    router.route(&format!("{PATH_PREFIX}/openapi.json"), get(serve_document))
}

fn register_operations() -> ApiBuilder {
    let mut api = ApiBuilder { router: Router::new(), openapi: OpenApiBuilder::new() };
    reads::register(&mut api);
    api.register_download("/jobs/{id}/logs", "Download the log of a rank", logs::download);
    api.register_resumable_download(
        "/jobs/{id}/download",
        "Download an output file or directory",
        files::download,
    );
    api.register_post("/jobs", "Submit a job", |user, (), job| async move {
        submit::submit(&user, job).await
    });
    api.register_get("/job-schema", "Get the job file schema", crate::job_file::schema::get);
    api.register_get("/jobs/{id}/clone", "Get a job clone", crate::cloning::get);
    api.register_post("/jobs/{id}/clone", "Submit a job clone", crate::cloning::submit);
    api.register_post_and_form("/jobs/{id}/cancel", "Cancel a job", actions::cancel_job);
    api.register_post_and_form("/jobs/{id}/delete", "Delete a job", actions::delete_job);
    api.register_post_and_form("/jobs/{id}/hold", "Hold a job", actions::hold_job);
    api.register_post_and_form("/jobs/{id}/release", "Release a job", actions::release_job);
    api.register_post_and_form("/jobs/{id}/suspend", "Suspend a job", actions::suspend_job);
    api.register_post_and_form("/jobs/{id}/resume", "Resume a job", actions::resume_job);
    api.register_post_and_form("/jobs/{id}/set", "Change a job", crate::adjust::set_job);
    api.register_post_and_form("/jobs/{id}/rerun", "Rerun a job", actions::rerun_job);
    api.register_post_and_form("/nodes/{name}/drain", "Drain a node", actions::drain_node);
    api.register_post_and_form("/nodes/{name}/undrain", "Undrain a node", actions::undrain_node);
    api.register_post_and_form("/pools/{name}/resize", "Resize a pool", actions::resize_pool);
    pools::register(&mut api);
    api
}

/// A path parameter, a query or a request body.
trait RequestPart: DeserializeOwned + JsonSchema + Send + 'static {}
impl<T: DeserializeOwned + JsonSchema + Send + 'static> RequestPart for T {}

/// The routes and the OpenAPI description of the operations that were registered so far.
struct ApiBuilder {
    router: Router<Arc<App>>,
    openapi: OpenApiBuilder,
}

impl ApiBuilder {
    /// Registers a GET that returns JSON. `P` is its path parameter, `Q` its query and `R` its
    /// response.
    fn register_get<P: RequestPart, Q: RequestPart, R, F>(
        &mut self,
        path: &str,
        summary: &str,
        operation: fn(AuthenticatedUser, P, Q) -> F,
    ) where
        R: Serialize + JsonSchema + 'static,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let handler = move |user, Path(id), Query(query)| async move {
            operation(user, id, query).await.map(|response| json_response(&to_value(response)))
        };
        self.add_route(&format!("{PATH_PREFIX}{path}"), get(handler));
        let content = self.openapi.json_content::<R>();
        self.openapi.describe_get::<P, Q>(path, summary, content);
    }

    /// Registers a GET that returns a file.
    fn register_download<P: RequestPart, Q: RequestPart, F>(
        &mut self,
        path: &str,
        summary: &str,
        operation: fn(AuthenticatedUser, P, Q) -> F,
    ) where
        F: Future<Output = Result<Response>> + Send + 'static,
    {
        let handler = move |user, Path(id), Query(query)| operation(user, id, query);
        self.add_route(&format!("{PATH_PREFIX}{path}"), get(handler));
        self.openapi.describe_get::<P, Q>(path, summary, openapi::binary_content());
    }

    /// Registers a GET that returns a file, or the part of it that the request's headers select.
    fn register_resumable_download<P: RequestPart, Q: RequestPart, F>(
        &mut self,
        path: &str,
        summary: &str,
        operation: fn(AuthenticatedUser, P, Q, HeaderMap) -> F,
    ) where
        F: Future<Output = Result<Response>> + Send + 'static,
    {
        let handler =
            move |user, Path(id), Query(query), headers| operation(user, id, query, headers);
        self.add_route(&format!("{PATH_PREFIX}{path}"), get(handler));
        self.openapi.describe_get::<P, Q>(path, summary, openapi::binary_content());
        self.openapi.describe_ranges(path);
    }

    /// Registers a POST with the JSON body `B`.
    fn register_post<P: RequestPart, B: RequestPart, F>(
        &mut self,
        path: &str,
        summary: &str,
        operation: fn(AuthenticatedUser, P, B) -> F,
    ) where
        F: Future<Output = Result<Outcome>> + Send + 'static,
    {
        // Any query is rejected, so that a parameter such as `?dry_run=true` is not silently
        // ignored.
        let handler = move |user, Path(id), _: Query<NoParameters>, body: Bytes| async move {
            operation(user, id, input::parse_json(&body)?)
                .await
                .map(|outcome| json_response(&outcome))
        };
        self.add_route(&format!("{PATH_PREFIX}{path}"), post(handler));
        self.openapi.describe_post::<P, B, Outcome>(path, summary);
    }

    /// Registers a POST of the REST API, and a second route for HTML forms, which has the same path
    /// without `/api/v1`. After a form is posted, the browser is redirected to the page of the job,
    /// node or pool in the path. If the action has submitted a job or deleted that object, its
    /// [`Outcome`] selects the page instead.
    fn register_post_and_form<P: RequestPart, B: RequestPart, F>(
        &mut self,
        path: &str,
        summary: &str,
        operation: fn(AuthenticatedUser, P, B) -> F,
    ) where
        F: Future<Output = Result<Outcome>> + Send + 'static,
    {
        self.register_post(path, summary, operation);
        let handler = move |user: AuthenticatedUser, Path(id), body: Bytes| async move {
            let app = Arc::clone(&user.app);
            let session = Arc::clone(&user.session);
            let (object_url, _action) = user.relative_url.rsplit_once('/').unwrap_or_default();
            let object_url = object_url.to_string();
            let outcome = operation(user, id, input::parse_form(&body)?).await?;
            let next_page_url = outcome.flash_and_get_next_page_url(&session);
            Result::Ok(app.site.redirect(&next_page_url.unwrap_or(object_url)))
        };
        self.add_route(path, post(handler));
    }

    fn add_route(&mut self, path: &str, handler: MethodRouter<Arc<App>>) {
        self.router = std::mem::take(&mut self.router).route(path, handler);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_have_named_schemas_with_required_and_described_keys() {
        let document = register_operations().openapi.finish();
        let content = &document["paths"]["/jobs"]["get"]["responses"]["200"]["content"];
        assert_eq!(content["application/json"]["schema"]["$ref"], "#/components/schemas/JobPage");
        let schemas = &document["components"]["schemas"];
        let held_schema = &schemas["Job"]["properties"]["held"];
        assert_eq!(held_schema["type"], json!(["string", "null"]));
        assert!(held_schema["description"].is_string());
        let required_keys = schemas["JobDetailsObject"]["required"].as_array().unwrap();
        assert!(
            required_keys.contains(&json!("held")) && !required_keys.contains(&json!("search"))
        );
        for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
            let (pointer, _) = reference.split_once('"').unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer} does not exist");
        }
    }
}
