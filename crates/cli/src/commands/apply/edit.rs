//! `higuma edit`: opens a resource in an editor, and writes it back unless it changed meanwhile.

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use higuma_model::Key;
use reqwest::Method;

use super::transaction::{self, Batch, WriteOptions};
use super::warnings;
use crate::args::EditArgs;
use crate::client::Request;
use crate::commands::{Session, changes, describe_key, get};
use crate::failure::Failure;
use crate::output::{self, Format, note, print};

pub(crate) async fn edit(args: &EditArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let resource = &args.resource;
    let key =
        resource.selection.key(resource.name.as_ref(), session.mesh(resource.mesh.as_ref()))?;
    let (key, current) =
        get::find(&session.client, &key, |key| Request::resource(Method::GET, key)).await?;
    let original = output::value(&changes::without_timestamps(&current.body), Format::Yaml)?;
    // Only the owner can read the file, which may hold a Secret.
    let file = tempfile::Builder::new().prefix("higuma-edit-").suffix(".yaml").tempfile();
    let file = file.context("failed to create a temporary file")?.into_temp_path();
    std::fs::write(&file, &original).context("failed to write a temporary file")?;
    run_editor(&file)?;
    if std::fs::read(&file).is_ok_and(|text| text == original.as_bytes()) {
        note("edit cancelled; nothing was changed");
        return Ok(());
    }
    let wait = args.waiting.before_write(&session).await;
    match write(&session, args, &file, (&key, current.modified_at)).await {
        Ok(version) => wait.until_propagated(version, &[key]).await,
        Err(failure) => {
            let file = file.keep().context("failed to keep the edited file")?;
            let message = format!("{failure}\nYour version is in {}", file.display());
            Err(Failure { message, ..failure })
        }
    }
}

fn run_editor(file: &Path) -> Result<(), Failure> {
    let variables = ["HIGUMA_EDITOR", "KUBE_EDITOR", "VISUAL", "EDITOR"].into_iter();
    let editor = variables.filter_map(|name| std::env::var(name).ok()).find(|it| !it.is_empty());
    let editor = editor.unwrap_or_else(|| "vi".to_owned());
    // The variable may contain arguments.
    let status =
        Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file).status();
    match status.context("failed to start the editor")? {
        status if status.success() => Ok(()),
        status => Err(Failure::error(format!("{editor} failed ({status}); nothing was changed"))),
    }
}

/// Writes the file if it still describes `key`, and that is still at the version `read`.
async fn write(
    session: &Session,
    args: &EditArgs,
    file: &Path,
    (key, read): (&Key, Option<u64>),
) -> Result<Option<u64>, Failure> {
    let (files, name) = ([file.display().to_string()], describe_key(key));
    let documents = session.load(&files, None, true).await?;
    if !matches!(&documents[..], [document] if document.key == *key) {
        return Err(Failure::error(format!(
            "the file must describe only {name}; use `higuma apply` to create other resources"
        )));
    }
    let batch = Batch(&documents);
    let preview = batch.preview(session, false).await?;
    if preview.body()["operations"][0]["modifiedAt"].as_u64() != read {
        return Err(Failure::error(format!(
            "{name} changed while you edited it; nothing was written"
        )));
    }
    warnings(session, &preview).await.iter().for_each(note);
    let (disable_mtls, reason) = (args.disable_mtls, args.audit.reason.clone());
    let options = WriteOptions { lenient: false, disable_mtls, reason };
    let result = batch.send(session, &options, Some(&preview)).await?;
    print(transaction::lines(&result, Some(&preview)))?;
    Ok(result["version"].as_u64())
}
