//! The REST operations on one pool. They use `register_post` instead of `register_post_and_form`,
//! because the HTML forms for pools have their own handlers. Those keep the user's input if a
//! change is refused.

use super::ApiBuilder;
use crate::actions::NoParameters;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::pools;
use yard_present::json::{self, Object};

pub(super) fn register(api: &mut ApiBuilder) {
    api.register_get("/pools/{name}", "Get a pool", pool);
    api.register_post(
        "/pools/{name}/create",
        "Create a pool",
        |user, name: String, body| async move { pools::create(&user, &name, body).await },
    );
    api.register_post("/pools/{name}/edit", "Edit a pool", |user, name: String, body| async move {
        pools::edit(&user, &name, body).await
    });
    api.register_post("/pools/{name}/stop", "Stop a pool", |user, name: String, body| async move {
        pools::stop(&user, &name, body).await
    });
    api.register_post(
        "/pools/{name}/delete",
        "Delete a pool",
        |user, name: String, _: NoParameters| async move { pools::delete(&user, &name).await },
    );
}

async fn pool(
    caller: AuthenticatedUser,
    name: String,
    _: NoParameters,
) -> Result<Object<json::Pool>> {
    Ok(Object::new("Pool", (&pools::get(&caller, &name).await?).into()))
}
