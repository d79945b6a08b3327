//! Merges the settings of the cluster file into a daemon's configuration file.
//!
//! As with `kubectl apply`, the merge has three inputs. A setting that the cluster file once had
//! and no longer has is removed. Settings and comments that were added on the host are kept.

use toml::Table;
use toml_edit::{DocumentMut, Item, TableLike, TomlError};

/// The settings that a daemon's configuration file must have after the deployment.
#[derive(Debug, Default)]
pub(super) struct WantedSettings {
    /// Settings that replace those of the host.
    pub(super) required: Table,
    /// Settings that are added only if the host lacks them.
    pub(super) defaults: Table,
}

/// The new text of a configuration file; `None` if its settings stay the same. `applied` has the
/// required settings of the previous deployment.
pub(super) fn merge(
    current_text: &str,
    applied: &Table,
    wanted: &WantedSettings,
) -> Result<Option<String>, TomlError> {
    let mut document: DocumentMut = current_text.parse()?;
    remove_dropped(document.as_table_mut(), applied, &wanted.required);
    insert_changed(document.as_table_mut(), &wanted.required, &parse(current_text));
    for (key, value) in &wanted.defaults {
        document.entry(key).or_insert_with(|| to_item(value));
    }
    let text = document.to_string();
    Ok((parse(&text) != parse(current_text)).then_some(text))
}

fn parse(valid_text: &str) -> Table {
    valid_text.parse().unwrap_or_default()
}

/// Removes the settings that were `applied` earlier and are no longer `required`. A subtable stays
/// as long as it has other settings.
fn remove_dropped(table: &mut dyn TableLike, applied: &Table, required: &Table) {
    for (key, applied_value) in applied {
        let subtable = table.get_mut(key).and_then(Item::as_table_like_mut);
        let is_removable = match (applied_value.as_table(), subtable) {
            (Some(applied_subtable), Some(subtable)) => {
                remove_dropped(subtable, applied_subtable, &subtable_of(required, key));
                subtable.is_empty()
            }
            _ => true,
        };
        if is_removable && !required.contains_key(key) {
            table.remove(key);
        }
    }
}

/// Writes the `required` settings whose values differ from the `current` ones.
fn insert_changed(table: &mut dyn TableLike, required: &Table, current: &Table) {
    for (key, value) in required {
        let subtable = table.get_mut(key).and_then(Item::as_table_like_mut);
        match (value.as_table(), subtable) {
            (Some(required_subtable), Some(subtable)) => {
                insert_changed(subtable, required_subtable, &subtable_of(current, key));
            }
            _ if current.get(key) == Some(value) => {}
            // Unlike `insert`, this keeps the comments above the key.
            _ => *table.entry(key).or_insert(Item::None) = to_item(value),
        }
    }
}

fn subtable_of(table: &Table, key: &str) -> Table {
    table.get(key).and_then(toml::Value::as_table).cloned().unwrap_or_default()
}

fn to_item(value: &toml::Value) -> Item {
    match value.as_table() {
        Some(table) => {
            let entries = table.iter().map(|(key, value)| (key, to_item(value)));
            Item::Table(entries.collect())
        }
        None => Item::Value(value.to_string().parse().expect("a TOML value prints as TOML")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(current: &str, applied: &str, required: &str) -> Option<String> {
        let wanted = WantedSettings { required: parse(required), defaults: Table::new() };
        merge(current, &parse(applied), &wanted).unwrap()
    }

    #[test]
    fn settings_and_comments_of_the_host_are_kept() {
        let current = "# mine\ngpus = false\n# why\nlabels = ['a=1']\nhealth.every_ms = 5\n";
        let text = merged(current, "labels = ['a=1']", "labels = ['a=2']\nhealth.timeout_ms = 7");
        let expected = "# mine\ngpus = false\n# why\nlabels = [\"a=2\"]\nhealth.every_ms = 5\n\
             health.timeout_ms = 7\n";
        assert_eq!(text.as_deref(), Some(expected));
        assert_eq!(merged(current, "", "health.every_ms = 5"), None);
    }

    #[test]
    fn a_setting_that_left_the_cluster_file_is_removed() {
        let applied = "[bucket]\nurl = 's3://b'\n";
        let text = merged(&format!("user = 'yard'\n{applied}"), applied, "");
        assert_eq!(text.as_deref(), Some("user = 'yard'\n"));
    }

    #[test]
    fn nested_tables_survive_in_any_style() {
        let required = "driver = 'aws'\n[aws.pools.gpu]\nefa = true\n[[aws.disks]]\nsize = 1\n";
        for current in ["", "aws = {}\n", "[aws]\n", "#driver = ''\n"] {
            assert_eq!(parse(&merged(current, "", required).unwrap()), parse(required));
        }
    }
}
