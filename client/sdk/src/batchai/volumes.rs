//! Translates the `mountVolumes` of a Batch AI job or cluster into `yard mount create` commands.

use super::source::Field;
use super::{Import, expanding, last_segment, name};
use yard_present::text::quoted;

/// Azure's CLI replaced this placeholder with the environment variable of the same name.
const PLACEHOLDER: &str = "<AZURE_BATCHAI_STORAGE_ACCOUNT>";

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
            let path = entry.get("relativeMountPath").required()?.trim_matches('/').to_string();
            let volume = match list_key {
                "azureFileShares" => share(&entry, import)?,
                "azureBlobFileSystems" => {
                    let account = entry.get("accountName").text().unwrap_or(PLACEHOLDER.into());
                    let container = entry.get("containerName").required()?;
                    storage(&entry, "blob", (&account, &container), "", import)
                }
                "fileServers" => file_server(&entry, import)?,
                _ => unmanaged(&entry.get("mountCommand"), &path, import)?,
            };
            mounts.push(Mount { volume, path });
        }
    }
    Ok(mounts)
}

/// Adds the commands for an Azure Files share, and returns the volume's name.
fn share(entry: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let url_field = entry.get("azureFileUrl");
    // The account is taken from the URL instead.
    entry.get("accountName").take();
    let url = url_field.required()?;
    let parse_url = || {
        // Drop the query, since it may be a SAS token.
        let (_, host_and_path) = url.split('?').next()?.split_once("://")?;
        let (host, share) = host_and_path.split_once('/')?;
        let (account, domain) = host.split_once('.')?;
        let share = share.trim_end_matches('/');
        (!share.contains('/')).then_some((host, account, domain, share))
    };
    let invalid_url =
        || format!("{} must be like https://ACCOUNT.file.core.windows.net/SHARE", url_field.path);
    let (host, account, domain, share) = parse_url().ok_or_else(invalid_url)?;
    let options = if domain == "file.core.windows.net" {
        String::new()
    } else {
        format!(" -O host={}", with_account(host))
    };
    Ok(storage(entry, "files", (account, share), &options, import))
}

/// Quotes a text for the shell, with the account placeholder replaced by its environment variable.
fn with_account(text: &str) -> String {
    expanding(&text.replace(PLACEHOLDER, "${AZURE_BATCHAI_STORAGE_ACCOUNT:?}"))
}

/// Adds the commands for a share or container of a storage account, and returns the volume's name.
/// `kind` is `files` or `blob`.
fn storage(
    entry: &Field<'_>,
    kind: &str,
    (account, share): (&str, &str),
    options: &str,
    import: &mut Import,
) -> String {
    entry.get("credentials").take();
    let options = format!("{options}{}", access(&entry.get("mountOptions"), import));
    let account_name = account.replace(PLACEHOLDER, "account");
    let secret = import.secret(&format!("{account_name}-key"), "the key of the storage account");
    let volume = name(&format!("{account_name}-{kind}-{share}"));
    let source = with_account(&format!("{account}/{share}"));
    import.command(format!(
        "yard mount create {volume} azure-{kind} {source}{options} --secret {secret}"
    ));
    volume
}

/// Adds the command for the NFS export of a Batch AI file server, and returns the volume's name.
fn file_server(entry: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let server = name(last_segment(&entry.get("fileServer.id").required()?));
    let subdirectory = entry
        .get("sourceDirectory")
        .text()
        .map(|directory| format!("/{}", directory.trim_matches('/')))
        .unwrap_or_default();
    let volume = name(&format!("{server}{subdirectory}"));
    let variable = format!("NFS_{}", server.replace('-', "_").to_uppercase());
    let flag = access(&entry.get("mountOptions"), import);
    import.command(format!(
        "yard mount create {volume} nfs {}{flag}",
        expanding(&format!("${{{variable}:?}}{subdirectory}"))
    ));
    import.note(
        entry,
        &format!("set {variable} to the server's HOST:/EXPORT, or see `yard fileserver`"),
    );
    Ok(volume)
}

/// Translates a user's own mount command, and returns the volume's name. The command may contain a
/// password, so only an NFS export is taken from it.
fn unmanaged(command_field: &Field<'_>, path: &str, import: &mut Import) -> Result<String, String> {
    let command = command_field.required()?;
    let volume = name(path);
    let words: Vec<&str> = command.split_whitespace().collect();
    let is_nfs = words.windows(2).any(|pair| pair[0] == "-t" && pair[1].starts_with("nfs"));
    match words.iter().find(|word| is_nfs && word.contains(":/")) {
        Some(export) => {
            let flag = access(command_field, import);
            import.command(format!("yard mount create {volume} nfs {}{flag}", quoted(export)));
        }
        None => import.note(
            command_field,
            &format!("define this volume yourself: yard mount create {volume} KIND SOURCE"),
        ),
    }
    Ok(volume)
}

/// The `--read-only` flag if the mount options call for it, and otherwise an empty string. No other
/// mount option is imported.
fn access(options: &Field<'_>, import: &mut Import) -> &'static str {
    let text = options.text().unwrap_or_default();
    if !["", "ro", "rw"].contains(&text.trim_start_matches("-o ")) {
        import.note(options, "mount options other than `ro` were not imported");
    }
    if text.split([' ', ',']).any(|option| ["ro", "-r"].contains(&option)) {
        " --read-only"
    } else {
        ""
    }
}
