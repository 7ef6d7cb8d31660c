//! Reopening of Envoy's access log files on the signals that log rotation tools send.

use std::io::{self, IsTerminal as _};

use anyhow::Context as _;
use futures::future::OptionFuture;
use higuma_serve::Tasks;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::{Admin, AdminAddress};

/// Handles SIGUSR1 and SIGHUP until `done`. In a terminal, SIGHUP still ends the process.
///
/// # Errors
/// Fails if a signal handler or the admin client cannot be created.
pub(crate) fn start(
    address: &AdminAddress,
    tasks: &mut Tasks,
    done: CancellationToken,
) -> anyhow::Result<()> {
    let admin = Admin::new(address)?;
    let mut user_signal =
        signal(SignalKind::user_defined1()).context("failed to handle SIGUSR1")?;
    let mut hangup = if io::stdin().is_terminal() || io::stderr().is_terminal() {
        None
    } else {
        Some(signal(SignalKind::hangup()).context("failed to handle SIGHUP")?)
    };

    tasks.spawn("log rotation", async move {
        loop {
            tokio::select! {
                _ = user_signal.recv() => {}
                Some(_) = OptionFuture::from(hangup.as_mut().map(Signal::recv)) => {}
                () = done.cancelled() => return Ok(()),
            }

            // Forwarding the signal would kill an Envoy that has no handler yet.
            match admin.reopen_logs().await {
                Ok(()) => tracing::info!("reopening access log files"),
                Err(error) => tracing::warn!(%error, "failed to reopen access log files"),
            }
        }
    });
    Ok(())
}
