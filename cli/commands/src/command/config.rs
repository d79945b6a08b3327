//! `yard config ls`, `set` and `unset`: the deprecated cluster settings. No setting has an effect
//! in this version, so `set` rejects every name. Values that earlier versions stored can still be
//! listed and removed.

use crate::args::ConfigCommand;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use yard_present::view;
use yard_proto::v1;
use yard_sdk::pages::Rows;

const NO_EFFECT_MESSAGE: &str = "cluster settings are deprecated and have no effect";

/// Runs `yard config ls`, `set` or `unset`. `set` accepts only `valid_names`. That list is empty in
/// releases; only the integration tests' build of `yard` passes a name.
pub(crate) async fn config(
    session: &Session,
    command: &ConfigCommand,
    valid_names: &[&str],
) -> Result<u8, Failure> {
    match command {
        ConfigCommand::Ls => {
            let Rows { rows: settings, .. } = fetch_all_pages(|page| async move {
                let request = v1::ListSettingsRequest { page: Some(page) };
                let response = session.client.settings(request).await?;
                Ok((response.settings, response.page))
            })
            .await?;
            session.print_list(&view::admin::setting_listing(&settings))?;
            print_message(&format!("warning: {NO_EFFECT_MESSAGE}"));
        }
        ConfigCommand::Set { name, value } => {
            check_name(name, valid_names)?;
            set_setting(session, name, Some(value.clone())).await?;
            print_message(&format!("{name} = {value}"));
        }
        ConfigCommand::Unset { name } => {
            set_setting(session, name, None).await?;
            print_message(&format!("{name} removed; {NO_EFFECT_MESSAGE}"));
        }
        // These need no cluster, so `command::run` has already handled them.
        ConfigCommand::Contexts | ConfigCommand::Use { .. } | ConfigCommand::Rm { .. } => {}
    }
    Ok(0)
}

/// Stores a setting, or deletes it if `value` is `None`.
async fn set_setting(session: &Session, name: &str, value: Option<String>) -> Result<(), Failure> {
    let request = v1::SetSettingRequest { name: name.to_string(), value, ..Default::default() };
    session.client.set_setting(request).await?;
    Ok(())
}

/// Rejects a name that is not in `valid_names`.
fn check_name(name: &str, valid_names: &[&str]) -> Result<(), Failure> {
    if valid_names.contains(&name) {
        return Ok(());
    }
    let fix = "use `yard pool set`, `yard queue set`, `yard workspace set`, or the configuration \
               file of the daemon";
    Err(Failure::usage(format!("cannot set {name:?}: {NO_EFFECT_MESSAGE}"), fix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::exit;

    #[test]
    fn unknown_setting_is_rejected_with_alternative_commands() {
        assert_eq!(check_name("a", &["a"]), Ok(()));
        let failure = check_name("c", &[]).unwrap_err();
        assert_eq!(failure.exit_code, exit::USAGE);
        assert!(failure.message.contains("\"c\"") && failure.message.ends_with("have no effect"));
        assert!(failure.fix.contains("yard pool set"));
    }
}
