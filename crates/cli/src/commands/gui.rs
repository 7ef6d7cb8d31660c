//! `higuma gui`.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use higuma_kubernetes::AccountToken;
use reqwest::Url;

use super::Session;
use crate::args::GuiArgs;
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{note, print};

/// Opens the GUI with the credential that other commands use.
pub(crate) async fn gui(args: &GuiArgs) -> Result<(), Failure> {
    let Session { client, mut token, .. } = Session::open(&args.connection).await?;

    // Finds a server that responds, and fails unless the user may read something.
    client.send(&Request::get(&["_resources"])).await?;

    let mut link = client.preferred_server().clone();
    if let Some(local) = client.local_credential(&link).await {
        link = local.server;
        token = Some(local.token);
    }
    if link.scheme() == "http" && link.host_str() == Some("localhost") {
        // A browser would first try `::1`, where any local user can listen.
        link.set_host(Some("127.0.0.1")).expect("invariant: the address is a valid host");
    }
    link.set_path("/gui/");
    let page = link.clone();
    if let Some(token) = token {
        // Browsers do not send the fragment to the server.
        link.set_fragment(Some(&format!("token={}", token.into_string())));
    }

    show(&link, &page, args)?;

    if client.tunnel.is_some() {
        note("Forwarding for up to an hour. Close the page before you press Ctrl-C.");
        tokio::time::sleep(AccountToken::MAX_LIFETIME).await;
    }
    Ok(())
}

/// Opens or prints `link`, which is `page` with the user's token.
fn show(link: &Url, page: &Url, args: &GuiArgs) -> Result<(), Failure> {
    if !args.print
        && let Some(runtime_dir) = desktop_runtime_dir()
    {
        match open_browser(link, &runtime_dir) {
            Ok(()) => {
                note(format!("Opening {page} in your browser. If it does not open, use --print."));
                return Ok(());
            }
            Err(error) => note(format!("warning: failed to run xdg-open: {error}")),
        }
    }

    if link != page {
        note("Open this link in a browser. Anyone who has it can act as you.");
    }
    print(link)
}

/// Returns the user's private directory, if the command runs in a desktop session.
fn desktop_runtime_dir() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY"))?;
    variable("XDG_RUNTIME_DIR").map(PathBuf::from)
}

/// Opens `link` through a private file, because every local user can read a command line.
fn open_browser(link: &Url, runtime_dir: &Path) -> io::Result<()> {
    let path = runtime_dir.join("higuma-gui.html");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    // A URL has no unescaped quotes or angle brackets.
    write!(file, "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={link}\">")?;

    // It may run for as long as the browser does, so it is not awaited.
    let mut opener = Command::new("xdg-open");
    opener.arg(&path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    opener.spawn().map(drop)
}
