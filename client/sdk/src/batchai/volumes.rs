//! `mountVolumes` of a job or a cluster.

use super::source::Field;
use super::{Import, expanding, last_segment, name};
use yard_present::text::quoted;

/// Azure's CLI replaced this with the variable of the same name.
const PLACEHOLDER: &str = "<AZURE_BATCHAI_STORAGE_ACCOUNT>";

pub(super) struct Mount {
    pub(super) volume: String,
    /// Relative to the root of the job's or the cluster's mounts.
    pub(super) path: String,
}

pub(super) fn translate(all: &Field<'_>, out: &mut Import) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    for list in ["azureFileShares", "azureBlobFileSystems", "fileServers", "unmanagedFileSystems"] {
        for entry in all.get(list).items() {
            let path = entry.get("relativeMountPath").required()?.trim_matches('/').to_string();
            let volume = match list {
                "azureFileShares" => share(&entry, out)?,
                "azureBlobFileSystems" => {
                    let account = entry.get("accountName").text().unwrap_or(PLACEHOLDER.into());
                    storage(
                        &entry,
                        "blob",
                        (&account, &entry.get("containerName").required()?),
                        "",
                        out,
                    )
                }
                "fileServers" => file_server(&entry, out)?,
                _ => unmanaged(&entry.get("mountCommand"), &path, out)?,
            };
            mounts.push(Mount { volume, path });
        }
    }
    Ok(mounts)
}

fn share(entry: &Field<'_>, out: &mut Import) -> Result<String, String> {
    let (field, _) = (entry.get("azureFileUrl"), entry.get("accountName").take());
    let url = field.required()?;
    let parts = || {
        // The query may be a SAS token.
        let (host, share) = url.split('?').next()?.split_once("://")?.1.split_once('/')?;
        Some((host, host.split_once('.')?, share.trim_end_matches('/')))
            .filter(|it| !it.2.contains('/'))
    };
    let expected =
        || format!("{} must be like https://ACCOUNT.file.core.windows.net/SHARE", field.path);
    let (host, (account, domain), share) = parts().ok_or_else(expected)?;
    let options = if domain == "file.core.windows.net" {
        String::new()
    } else {
        format!(" -O host={}", with_account(host))
    };
    Ok(storage(entry, "files", (account, share), &options, out))
}

fn with_account(text: &str) -> String {
    expanding(&text.replace(PLACEHOLDER, "${AZURE_BATCHAI_STORAGE_ACCOUNT:?}"))
}

fn storage(
    entry: &Field<'_>,
    kind: &str,
    (account, share): (&str, &str),
    options: &str,
    out: &mut Import,
) -> String {
    entry.get("credentials").take();
    let options = format!("{options}{}", access(&entry.get("mountOptions"), out));
    let stem = account.replace(PLACEHOLDER, "account");
    let secret = out.secret(&format!("{stem}-key"), "the key of the storage account");
    let volume = name(&format!("{stem}-{kind}-{share}"));
    let source = with_account(&format!("{account}/{share}"));
    out.command(format!(
        "yard mount create {volume} azure-{kind} {source}{options} --secret {secret}"
    ));
    volume
}

fn file_server(entry: &Field<'_>, out: &mut Import) -> Result<String, String> {
    let server = name(last_segment(&entry.get("fileServer.id").required()?));
    let below = entry
        .get("sourceDirectory")
        .text()
        .map(|it| format!("/{}", it.trim_matches('/')))
        .unwrap_or_default();
    let volume = name(&format!("{server}{below}"));
    let variable = format!("NFS_{}", server.replace('-', "_").to_uppercase());
    let flag = access(&entry.get("mountOptions"), out);
    out.command(format!(
        "yard mount create {volume} nfs {}{flag}",
        expanding(&format!("${{{variable}:?}}{below}"))
    ));
    out.note(
        entry,
        &format!("set {variable} to the server's HOST:/EXPORT, or see `yard fileserver`"),
    );
    Ok(volume)
}

/// A mount command may contain a password, so only an NFS export is taken from it.
fn unmanaged(field: &Field<'_>, path: &str, out: &mut Import) -> Result<String, String> {
    let line = field.required()?;
    let volume = name(path);
    let words: Vec<&str> = line.split_whitespace().collect();
    let is_nfs = words.windows(2).any(|it| it[0] == "-t" && it[1].starts_with("nfs"));
    match words.iter().find(|word| is_nfs && word.contains(":/")) {
        Some(export) => {
            let flag = access(field, out);
            out.command(format!("yard mount create {volume} nfs {}{flag}", quoted(export)));
        }
        None => out.note(
            field,
            &format!("define this volume yourself: yard mount create {volume} KIND SOURCE"),
        ),
    }
    Ok(volume)
}

/// The flag for the only mount option that is imported.
fn access(options: &Field<'_>, out: &mut Import) -> &'static str {
    let text = options.text().unwrap_or_default();
    if !["", "ro", "rw"].contains(&text.trim_start_matches("-o ")) {
        out.note(options, "mount options other than `ro` were not imported");
    }
    if text.split([' ', ',']).any(|it| ["ro", "-r"].contains(&it)) { " --read-only" } else { "" }
}
