//! Translates the `mountVolumes` of a Batch AI job or cluster into `yard mount create` commands.

use super::source::Field;
use super::{Import, last_segment, quote_with_expansion, to_valid_name};
use yard_present::text::shell_quote;

/// The placeholder for the storage account's name in Batch AI files. It stands for the environment
/// variable of the same name.
const ACCOUNT_PLACEHOLDER: &str = "<AZURE_BATCHAI_STORAGE_ACCOUNT>";

/// The name of a volume, and the path at which it is mounted.
pub(super) struct Mount {
    pub(super) volume: String,
    /// Relative to the root of the job's or the cluster's mounts.
    pub(super) path: String,
}

/// Adds the commands that create the volumes to `import`, and returns their mounts.
pub(super) fn translate(
    mount_volumes: &Field<'_>,
    import: &mut Import,
) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    for list_key in
        ["azureFileShares", "azureBlobFileSystems", "fileServers", "unmanagedFileSystems"]
    {
        for entry in mount_volumes.get(list_key).items() {
            let path =
                entry.get("relativeMountPath").read_required_text()?.trim_matches('/').to_string();
            let volume = match list_key {
                "azureFileShares" => translate_file_share(&entry, import)?,
                "azureBlobFileSystems" => {
                    let account =
                        entry.get("accountName").read_text().unwrap_or(ACCOUNT_PLACEHOLDER.into());
                    let container = entry.get("containerName").read_required_text()?;
                    let no_host_flag = "";
                    add_storage_volume(&entry, "blob", (&account, &container), no_host_flag, import)
                }
                "fileServers" => translate_file_server(&entry, import)?,
                _ => translate_mount_command(&entry.get("mountCommand"), &path, import)?,
            };
            mounts.push(Mount { volume, path });
        }
    }
    Ok(mounts)
}

/// Adds the commands for an Azure Files share, and returns the volume's name.
fn translate_file_share(entry: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let url_field = entry.get("azureFileUrl");
    // The account is taken from the URL instead. Mark the field as read, so that it is not reported
    // as dropped.
    entry.get("accountName").mark_read_and_check_exists();
    let url = url_field.read_required_text()?;
    let parse_url = || {
        // Drop the query, since it may be a SAS token.
        let (_, host_and_path) = url.split('?').next()?.split_once("://")?;
        let (host, share) = host_and_path.split_once('/')?;
        let (account, domain) = host.split_once('.')?;
        let share = share.trim_end_matches('/');
        (!share.contains('/')).then_some((host, account, domain, share))
    };
    let invalid_url_message =
        || format!("{} must be like https://ACCOUNT.file.core.windows.net/SHARE", url_field.path);
    let (host, account, domain, share) = parse_url().ok_or_else(invalid_url_message)?;
    let host_flag = if domain == "file.core.windows.net" {
        String::new()
    } else {
        format!(" -O host={}", quote_with_account_variable(host))
    };
    Ok(add_storage_volume(entry, "files", (account, share), &host_flag, import))
}

/// Quotes a text for the shell, with the account placeholder replaced by its environment variable.
fn quote_with_account_variable(text: &str) -> String {
    quote_with_expansion(&text.replace(ACCOUNT_PLACEHOLDER, "${AZURE_BATCHAI_STORAGE_ACCOUNT:?}"))
}

/// Adds the commands for a file share or blob container of a storage account, and returns the
/// volume's name. `kind` is `files` or `blob`. `host_flag` is empty, or begins with a space.
fn add_storage_volume(
    entry: &Field<'_>,
    kind: &str,
    (account, share_or_container): (&str, &str),
    host_flag: &str,
    import: &mut Import,
) -> String {
    // A secret replaces the credentials. Mark the field as read, so that it is not reported as
    // dropped.
    entry.get("credentials").mark_read_and_check_exists();
    let flags =
        format!("{host_flag}{}", translate_mount_options(&entry.get("mountOptions"), import));
    let account_name = account.replace(ACCOUNT_PLACEHOLDER, "account");
    let secret =
        import.add_secret(&format!("{account_name}-key"), "the key of the storage account");
    let volume = to_valid_name(&format!("{account_name}-{kind}-{share_or_container}"));
    let source = quote_with_account_variable(&format!("{account}/{share_or_container}"));
    import.add_command(format!(
        "yard mount create {volume} azure-{kind} {source}{flags} --secret {secret}"
    ));
    volume
}

/// Adds the command for the NFS export of a Batch AI file server, and returns the volume's name.
fn translate_file_server(entry: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let server = to_valid_name(last_segment(&entry.get("fileServer.id").read_required_text()?));
    let subdirectory = entry
        .get("sourceDirectory")
        .read_text()
        .map(|directory| format!("/{}", directory.trim_matches('/')))
        .unwrap_or_default();
    let volume = to_valid_name(&format!("{server}{subdirectory}"));
    let variable = format!("NFS_{}", server.replace('-', "_").to_uppercase());
    let read_only_flag = translate_mount_options(&entry.get("mountOptions"), import);
    import.add_command(format!(
        "yard mount create {volume} nfs {}{read_only_flag}",
        quote_with_expansion(&format!("${{{variable}:?}}{subdirectory}"))
    ));
    import.add_note(
        entry,
        &format!("set {variable} to the server's HOST:/EXPORT, or see `yard fileserver`"),
    );
    Ok(volume)
}

/// Translates a user's own mount command, and returns the volume's name. The command may contain a
/// password, so only an NFS export and its read-only option are taken from it.
fn translate_mount_command(
    command_field: &Field<'_>,
    path: &str,
    import: &mut Import,
) -> Result<String, String> {
    let command = command_field.read_required_text()?;
    let volume = to_valid_name(path);
    let words: Vec<&str> = command.split_whitespace().collect();
    let is_nfs = words.windows(2).any(|pair| pair[0] == "-t" && pair[1].starts_with("nfs"));
    match words.iter().find(|word| is_nfs && word.contains(":/")) {
        Some(export) => {
            let read_only_flag = translate_mount_options(command_field, import);
            import.add_command(format!(
                "yard mount create {volume} nfs {}{read_only_flag}",
                shell_quote(export)
            ));
        }
        None => import.add_note(
            command_field,
            &format!("define this volume yourself: yard mount create {volume} KIND SOURCE"),
        ),
    }
    Ok(volume)
}

/// The `--read-only` flag if the mount options call for it, and otherwise an empty string. No other
/// mount option is imported; if there are any, adds a note to `import`.
fn translate_mount_options(options: &Field<'_>, import: &mut Import) -> &'static str {
    let text = options.read_text().unwrap_or_default();
    if !["", "ro", "rw"].contains(&text.trim_start_matches("-o ")) {
        import.add_note(options, "mount options other than `ro` were not imported");
    }
    if text.split([' ', ',']).any(|option| ["ro", "-r"].contains(&option)) {
        " --read-only"
    } else {
        ""
    }
}
