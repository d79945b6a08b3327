//! Warns about volumes and jobs that still refer to a removed secret or volume.

use crate::failure::Failure;
use crate::output::print_message;
use crate::session::Session;
use yard_present::view;
use yard_proto::v1;
use yard_proto::v1::get_references_request::Target;

/// Prints a warning for the remaining uses of `target`. A failed lookup is only a warning too,
/// because the removal has already succeeded.
pub(super) async fn warn_about_remaining_uses(session: &Session, workspace: &str, target: Target) {
    let (description, recreate_command) = match &target {
        Target::Secret(name) => (format!("secret {name}"), format!("yard secret set {name}")),
        Target::Volume(name) => (format!("volume {name}"), format!("yard mount create {name} ...")),
    };
    let recreate_command = format!("{recreate_command} --workspace {workspace}");
    let request = v1::GetReferencesRequest { workspace: workspace.into(), target: Some(target) };
    let warnings = match session.client.references(request).await {
        Ok(references) => view::references::warnings(&description, &recreate_command, &references),
        Err(error) => {
            vec![format!("cannot check what uses {description}: {}", Failure::from(error).message)]
        }
    };
    warnings.iter().for_each(|warning| print_message(&format!("warning: {warning}")));
}
